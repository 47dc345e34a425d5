"""Model loading: name resolution, downloads and file formats."""
