"""Connects a router's open meters to its slots, budgets and receipts: reserves on admission and settles at the end."""

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from paceline.common.runtime.tasks import cancel_and_wait
from paceline.common.types.errors import PacelineError, StaleLease, Unavailable
from paceline.common.types.requests import Request
from paceline.router.placement.ticket import Ticket, Work
from paceline.router.rounds.sessions.session import SessionSpec
from paceline.router.tenants.admission import Admission
from paceline.router.tenants.budgets.ledger import CLOSE_TIMEOUT_S, FLUSH_INTERVAL_S, BudgetLedger
from paceline.router.tenants.meter import ChoiceMeter, Meter
from paceline.router.tenants.receipt_stores import ReceiptStore
from paceline.router.tenants.receipts import Receipt, StreamState
from paceline.router.tenants.reservations import Demand, Reservation, Reservations


class PromptSize(NamedTuple):
    """Upper bounds over all models that may answer."""

    prompt_tokens: int
    max_tokens: int
    num_choices: int


@dataclass(slots=True, eq=False)
class Bill:
    """What has been reserved, charged and saved for one meter."""

    meter: Meter
    reservation: Reservation | None = None
    receipt: Receipt | None = None
    charged: Counter[str] = field(default_factory=Counter)
    saving: asyncio.Task[None] | None = None  # the latest write to the stores

    async def saved(self) -> None:
        """Wait until other routers can see a closed meter's charge, since its client may turn to them next."""
        if self.meter.closed and self.saving is not None and not self.saving.done():
            await asyncio.wait([self.saving])


class Metering:
    """Belongs to one event loop. Requests touch a store only for a budget, a rate limit or a latency target."""

    def __init__(self, admission: Admission, ledger: BudgetLedger, receipts: ReceiptStore, max_waiting: int) -> None:
        self._admission = admission
        self._ledger = ledger
        self._reservations = Reservations(ledger)
        self._receipts = receipts
        self._max_waiting = max_waiting
        self._bills: set[Bill] = set()
        self._by_receipt: dict[str, Bill] = {}  # until the receipt is final and saved
        self._calls: dict[Hashable, ChoiceMeter] = {}  # the latest of each response that a client can send again
        self._saves: set[asyncio.Task[None]] = set()
        self._ticker: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._ticker = asyncio.create_task(self._charge_periodically())

    def open(self, meter: Meter) -> Bill:
        bill = Bill(meter)
        self._bills.add(bill)
        meter.when_closed(partial(self._settle, bill))
        return bill

    def take_over(self, choice: ChoiceMeter) -> None:
        """End an earlier call for the same response if it is still queued. A running one ends with its session."""
        if (key := _call_key(choice.request)) is None:
            return
        error = StaleLease("the request was sent again on another stream")
        if (previous := self._calls.get(key)) is not None:
            is_delayed = choice.request.resume is None and choice.request.retry_number < previous.request.retry_number
            if is_delayed:
                raise error
            if not previous.meter.started:
                previous.meter.interrupt(error)
        self._calls[key] = choice

    def needs_receipt(self, choice: ChoiceMeter) -> bool:
        """Whether it can be resumed, and a limit or the queue would then take it for a new request."""
        return not choice.meter.requests and (choice.is_limited or self._admission.queue.has_targets)

    def refuse_if_spent(self, request: Request) -> None:
        """Raise BudgetExceeded before any work is done for the request. A resume may have spent the budget itself."""
        if not request.may_continue:
            self._ledger.raise_if_spent(request.tenant, request.quota.budgets)

    def issue_receipt(self, bill: Bill, choice: ChoiceMeter, spec: SessionSpec) -> Bill | None:
        """Give a stream its receipt. Return the bill of the response's previous stream, if that is still here."""
        bill.meter.raise_if_interrupted()
        self._forget_receipt(bill)  # of the attempt before a fallback
        receipt = bill.receipt = Receipt(self._receipts, choice.fact.model, spec, bill.meter.rate.key_digest)
        choice.output = receipt.output
        previous = self._by_receipt.get(receipt.key)
        self._by_receipt[receipt.key] = bill
        return previous

    async def redeem(self, bill: Bill, choice: ChoiceMeter, spec: SessionSpec) -> None:
        """Credit a resume or a retry with what its session has paid, and issue its own receipt, once per session.

        Raises Overloaded if its key is over the rate limit and the receipt does not exempt it.
        """
        if bill.receipt is not None and bill.receipt.session_id == spec.session_id:
            return
        if (previous := self.issue_receipt(bill, choice, spec)) is not None:
            previous.meter.interrupt(StaleLease(f"session {spec.session_id} was resumed on another stream"))
            await previous.saved()
        assert bill.receipt is not None
        meter = bill.meter
        redemption = await bill.receipt.redeem(same_key_only=meter.refusal is not None)
        choice.paid_until = redemption.paid_until
        meter.is_proven_resume = bill.receipt.is_redeemed and choice.request.resume is not None
        self._update_tickets(meter)
        if redemption.same_key:
            meter.exempt(choice.request.prompt_index, len(spec.prompt))
        if meter.refusal is not None:
            raise meter.refusal
        self._save([bill])

    async def reserve(self, bill: Bill, choice: ChoiceMeter, sizes: Sequence[PromptSize], timeout_s: float) -> None:
        """Reserve for all choices of the request that ``choice`` belongs to. Raises Overloaded or BudgetExceeded."""
        request, quota = choice.fact.request, choice.fact.request.quota
        demand = _demand(sizes, choice.paid_until)
        max_waiting = self._max_waiting if quota.max_waiting is None else min(self._max_waiting, quota.max_waiting)
        try:
            reservation = await self._reservations.reserve(
                request.tenant, quota.budgets, demand, timeout_s=timeout_s, max_waiting=max_waiting
            )
        except Unavailable:  # retries during an outage of the store must not use up the rate limit
            bill.meter.refund_request()
            raise
        if bill.meter.closed:  # it was interrupted meanwhile
            self._reservations.release(reservation)
        else:
            bill.reservation = reservation

    async def admit(
        self, choice: ChoiceMeter, max_work: Work, timeout_s: float, extension_s: Callable[[], float]
    ) -> None:
        """Wait for a slot as ``Admission.acquire`` does, unless an earlier attempt got one."""
        if choice.ticket is None:
            request = choice.fact.request
            choice.meter.raise_if_interrupted()
            choice.ticket = Ticket(request.tenant, request.quota, max_work, choice.meter.has_begun)
            await self._admission.acquire(choice.ticket, timeout_s, extension_s)

    def set_accepted(self, choice: ChoiceMeter, is_accepted: bool) -> None:
        """Note that a verifier has opened the choice's attempt, or that the attempt has ended."""
        meter = choice.meter
        had_begun = meter.has_begun
        if is_accepted:
            meter.accepted.add(choice)
        else:
            meter.accepted.discard(choice)
        if meter.has_begun != had_begun:
            self._update_tickets(meter)

    def _update_tickets(self, meter: Meter) -> None:
        for choice in meter.choices:
            if choice.ticket is not None:
                self._admission.queue.set_begun(choice.ticket, meter.has_begun)

    def complete(self, bill: Bill, choice: ChoiceMeter) -> None:
        """Close the meter after its last choice. After any other, free what the choice did not use."""
        meter = bill.meter
        if not choice.is_limited:  # only the queue needed its receipt, so the end waits for no store
            self._forget_receipt(bill)
            bill.receipt = None
        if meter.num_completed >= len(meter.requests):
            meter.close()
        elif bill.reservation is not None and not meter.closed:
            self._reservations.shrink(bill.reservation, {"tokens": choice.unused_tokens})

    def end(self, choice: ChoiceMeter) -> None:
        """Free the slot of a choice, however it ended."""
        if choice.ticket is not None:
            choice.meter.rate.charge(choice.output_tokens)
            self._admission.release(choice.ticket, choice.work)
        if self._calls.get(key := _call_key(choice.request)) is choice:
            del self._calls[key]
        if not choice.meter.requests:
            choice.meter.close()

    def interrupt_all(self, error: PacelineError) -> None:
        self._reservations.close(error)
        for bill in list(self._bills):
            bill.meter.interrupt(error)

    async def close(self) -> None:
        if self._saves:
            await asyncio.wait(self._saves, timeout=CLOSE_TIMEOUT_S)
        await cancel_and_wait(*self._saves, self._ticker)

    def _settle(self, bill: Bill) -> None:
        self._bills.remove(bill)
        if (error := bill.meter.interruption) is not None:
            for ticket in filter(None, (choice.ticket for choice in bill.meter.choices)):
                self._admission.refuse(ticket, error)
        self._charge(bill)
        if bill.reservation is not None:
            self._reservations.release(bill.reservation)
        if (saving := self._save([bill])) is not None:
            saving.add_done_callback(lambda _: self._forget_receipt(bill))

    def _charge(self, bill: Bill) -> None:
        if bill.reservation is not None:
            due = Counter(bill.meter.due())
            self._reservations.spend(bill.reservation, due - bill.charged)
            bill.charged = due

    def _forget_receipt(self, bill: Bill) -> None:
        if bill.receipt is not None and self._by_receipt.get(bill.receipt.key) is bill:
            del self._by_receipt[bill.receipt.key]

    def _save(self, bills: Collection[Bill]) -> asyncio.Task[None] | None:
        """Write charges and receipts in a task, which outlives a cancelled request."""
        bills = [bill for bill in bills if bill.reservation or bill.receipt]
        if not bills:
            return None
        receipts = {}
        for bill in bills:
            if bill.receipt and (data := bill.receipt.snapshot(_stream_state(bill.meter))):
                receipts[bill.receipt.key] = data
        tenants = {bill.reservation.tenant for bill in bills if bill.reservation}
        earlier = {bill.saving for bill in bills if bill.saving and not bill.saving.done()}

        async def write() -> None:
            if earlier and receipts:  # an older receipt must not overwrite a newer one
                await asyncio.wait(earlier)
            await asyncio.gather(
                *map(self._ledger.sync, tenants), *([self._receipts.put(receipts)] if receipts else ())
            )

        saving = asyncio.create_task(write())
        self._saves.add(saving)
        saving.add_done_callback(self._saves.discard)
        for bill in bills:
            bill.saving = saving
        return saving

    async def _charge_periodically(self) -> None:
        """Bound what a crash loses, and keep the reservations from lapsing."""
        while True:
            await asyncio.sleep(FLUSH_INTERVAL_S)
            for bill in self._bills:
                self._charge(bill)
            if (saving := self._save(self._bills)) is not None:
                await asyncio.wait([saving])


def _call_key(request: Request) -> Hashable:
    if request.resume is not None:
        return request.tenant, request.resume.session_id
    return (request.tenant, request.idempotency_key, request.model, request.choice) if request.idempotency_key else None


def _stream_state(meter: Meter) -> StreamState:
    return StreamState(started=meter.started, completed=meter.num_completed > 0, ended=meter.closed)


def _demand(sizes: Sequence[PromptSize], paid_until: int | None) -> Demand:
    largest = {"tokens": max(size.prompt_tokens + size.max_tokens for size in sizes), "responses": 1}
    if paid_until is not None:
        return Demand({"tokens": max(0, sizes[0].max_tokens - paid_until), "responses": 0}, largest, continues=True)
    tokens = sum(size.prompt_tokens + size.num_choices * size.max_tokens for size in sizes)
    return Demand({"tokens": tokens, "responses": sum(size.num_choices for size in sizes)}, largest)
