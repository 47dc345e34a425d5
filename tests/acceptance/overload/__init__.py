"""More load than fits, on a router with latency targets. The ``chaos`` and ``soak`` runs share it."""
