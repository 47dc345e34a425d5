"""The shared cache on simulated GPUs."""
