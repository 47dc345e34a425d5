"""A simulated cluster whose clients each send their next request when the last one has ended or was refused."""

import math

import numpy as np
from paceline.autoscaler.capacity_simulator.exact import ExactCluster
from paceline.autoscaler.capacity_simulator.scenario import Latencies
from paceline.autoscaler.capacity_simulator.workload import Arrivals


class ClosedLoopCluster(ExactCluster):
    """It takes only the requests' sizes from its arrivals, and sends them between ``from_s`` and ``until_s``."""

    def __init__(self, *arguments, num_clients: int, from_s: float, until_s: float) -> None:
        super().__init__(*arguments)
        self._until_s = until_s
        self._num_sent = num_clients
        self._num_present = 0
        self._times = [from_s] * num_clients + [math.inf] * (len(self._times) - num_clients)

    def _admit(self) -> None:
        super()._admit()
        present = self._router.num_waiting + sum(len(load.sessions) for load in self._verifiers)
        self._send(self._num_present - present)
        self._num_present = present

    def _arrive(self, request: int) -> None:
        self._num_present += 1
        super()._arrive(request)

    def _finish(self, verifier, request: int) -> None:
        super()._finish(verifier, request)
        self._num_present -= 1
        self._send(1)

    def _send(self, num_requests: int) -> None:
        for _ in range(num_requests if self._now < self._until_s else 0):
            self._times[self._num_sent] = self._now
            self._num_sent += 1

    def latencies(self):
        sent = slice(self._num_sent)
        times, first, last = (np.array(each[sent]) for each in (self._times, self._first_token_at, self._finished_at))
        all_requests = self._arrivals
        sizes = all_requests.prompt_tokens[sent], all_requests.output_tokens[sent]
        return Latencies.from_times(Arrivals(times, *sizes, np.ones(len(times)), all_requests.duration_s), first, last)
