"""Training of hidden-state drafters."""

from paceline.runtime.compute import limit_openmp_spinning

limit_openmp_spinning()  # here, since torch is loaded with the modules of this package
