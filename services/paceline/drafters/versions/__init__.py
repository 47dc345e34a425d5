"""What the learner, routers and draft workers share: recorded traffic and drafter versions, in one folder."""
