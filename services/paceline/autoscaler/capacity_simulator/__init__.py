"""A cluster simulator driven by a measured profile, for trying pool sizes and policies on a trace."""
