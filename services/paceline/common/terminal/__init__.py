"""Terminal output helpers: colours, progress bars, tables and byte sizes."""
