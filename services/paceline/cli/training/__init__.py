"""Commands that train and convert drafters."""
