example-plain: acme
sha256:3b24d97c0fe0ed03d68a3d1a1b98812b20e9f6ae53272a96592db0fbc72f51f3: initech
example-admin: {tenant: ops, admin: true}
example-quota: {tenant: umbrella, weight: 3, max_sessions: 64, max_waiting: 32, requests_per_minute: 60}
