"""Prometheus metrics of a draft worker."""

from __future__ import annotations

from importlib import metadata

from paceline.draft.worker import DraftWorker
from paceline.telemetry import metrics
from paceline.telemetry.exposition import exposition
from paceline.telemetry.series import Book
from paceline.types.facts import DraftRun


class DraftMetrics:
    def __init__(self, worker: DraftWorker) -> None:
        self._worker = worker
        book = self._book = Book()
        self._sessions = book.number(metrics.SESSIONS)
        self._runs = {
            name: (
                book.histogram(metrics.DRAFT_RUNS, name),
                book.number(metrics.PROPOSED_TOKENS, name),
                book.number(metrics.FAILED_DRAFT_RUNS, name),
            )
            for name in worker.drafters
        }
        book.number(metrics.BUILD_INFO, "draft", metadata.version("paceline")).set(1)

    def run_ended(self, run: DraftRun) -> None:
        """Record one finished drafter run."""
        duration_s, proposed, failed = self._runs[run.drafter]
        duration_s.observe((run.end_ns - run.start_ns) / 1e9)
        proposed.add(sum(part.drafted for part in run.parts))
        if run.error:
            failed.add()

    def text(self) -> str:
        """Render the current values in the Prometheus text format."""
        self._sessions.set(self._worker.sessions)
        return exposition(metrics.of("draft"), self._book.totals())
