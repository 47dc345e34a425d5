"""Drafters that read the target's hidden states: DSpark and DFlash, which share one network, and EAGLE-3."""
