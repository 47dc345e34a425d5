"""What a tenant may use and has used: authentication, admission, rate limits, budgets and metering."""
