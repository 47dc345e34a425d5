"""The paged KV cache: page allocation, prefix caching, sizing and the backing tensors."""
