"""Drafting ahead: trees of drafts that grow while the verifier decodes on."""
