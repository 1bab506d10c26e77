"""A small shop: sessions, carts, stock, orders, and a worker that ships them.

The tutorial in docs/tutorial.md explains this file. `demo.py` runs it.
"""

import hashlib
import json
import secrets
import time
from collections.abc import Callable
from contextlib import suppress

from coterie import Client, Condition, ConditionFailedError, Entry, WatchEvent, op


class CheckoutError(Exception):
    """The cart cannot be ordered. Nothing was changed."""


class Shop:
    def __init__(self, client: Client) -> None:
        self.sessions = client.keyspace("default")
        self.data = client.create_keyspace(
            "shop", mode="strong", feed_retention=24 * 3600, exist_ok=True
        )

    def session_key(self, session: str) -> str:
        return f"session/{hashlib.sha256(session.encode()).hexdigest()}"

    def log_in(self, user: str) -> str:
        session = secrets.token_hex(16)
        self.sessions.put(self.session_key(session), user, ttl=1800)
        return session

    def user_of(self, session: str) -> str | None:
        entry = self.sessions.get(self.session_key(session))
        return entry.text if entry else None

    def restock(self, item: str, quantity: int) -> int:
        return self.data.increment(f"stock/{item}", quantity)

    def add_to_cart(self, user: str, item: str, quantity: int = 1) -> int:
        return self.data.increment(f"cart/{{{user}}}/{item}", quantity, min=0)

    def check_out(self, user: str) -> str:
        prefix = f"cart/{{{user}}}/"
        cart = [line for line in self.data.scan(prefix) if line.json() > 0]
        if not cart:
            raise CheckoutError("the cart is empty")
        items = {line.key.removeprefix(prefix): line.json() for line in cart}
        order = f"order/{{{user}}}/{time.time_ns():020}"
        try:
            self.data.transact(
                *(op.increment(f"stock/{item}", -count, min=0) for item, count in items.items()),
                *(op.check(line.key, Condition.version(line.version)) for line in cart),
                *(op.delete(line.key) for line in cart),
                op.put(order, json.dumps(items)),
            )
        except ConditionFailedError as error:
            is_sold_out = error.operation_index < len(items)
            raise CheckoutError("sold out" if is_sold_out else "the cart has changed") from error
        return order

    def latest_orders(self, user: str) -> list[Entry]:
        return list(self.data.scan(f"order/{{{user}}}/", reverse=True, limit=10))

    def run_worker(self, ship: Callable[[WatchEvent], None]) -> None:
        while True:
            # A worker whose check fails has lost the lock, and becomes a standby.
            with suppress(ConditionFailedError), self.data.lock("{worker}lock", wait=None) as lock:
                position = self.data.get("{worker}position")
                token = position.text if position else None
                with self.data.watch("order/", resume_from=token, snapshot=True) as feed:
                    for batch in feed:
                        for order in batch.events:
                            ship(order)
                        self.data.transact(lock.check(), op.put("{worker}position", batch.token))
