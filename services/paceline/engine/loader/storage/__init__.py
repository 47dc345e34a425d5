"""What Paceline keeps for models in its cache folder, and how that is listed and removed."""
