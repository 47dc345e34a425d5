"""Daily and monthly budgets of tenants, shared between routers."""
