"""The verifier for Paceline's own engines, for which it schedules tokens and manages the KV cache itself."""
