"""The learner: a loop that trains new versions of the drafter on recorded traffic, and rolls them out."""
