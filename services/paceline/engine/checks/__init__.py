"""What a model's first load compares its engine with."""
