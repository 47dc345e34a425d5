"""How large the two pools should be, and when they are changed. Pure: time and what was seen are arguments."""
