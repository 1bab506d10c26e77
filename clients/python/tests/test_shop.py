"""The shop in examples/shop, while nodes fail."""

import contextlib
import itertools
import re
import textwrap
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster import REPOSITORY, TIMEOUT, Cluster, eventually
from coterie import Client, WatchEvent
from shop import CheckoutError, Shop

BUYERS = 80
STOCK = 60


def test_tutorial_shows_the_current_code() -> None:
    source = (REPOSITORY / "examples/shop/shop.py").read_text()
    tutorial = (REPOSITORY / "docs/tutorial.md").read_text()
    blocks = re.findall(r"```python\n(.*?)```", tutorial, re.DOTALL)
    methods = source.partition("class Shop:\n")[2]
    assert "\n".join(blocks) == textwrap.dedent(methods)


def test_session_cart_and_order_history(client: Client) -> None:
    shop = Shop(client)
    assert shop.user_of(shop.log_in("ada")) == "ada"
    assert shop.user_of("unknown") is None
    shop.restock("tea", 10)
    shop.restock("milk", 1)
    orders = []
    for quantity in (1, 2):
        shop.add_to_cart("ada", "tea", quantity)
        orders.append(shop.check_out("ada"))
    with pytest.raises(CheckoutError, match="empty"):
        shop.check_out("ada")

    shop.add_to_cart("ada", "tea")
    shop.add_to_cart("ada", "milk", 2)
    with pytest.raises(CheckoutError, match="sold out"):
        shop.check_out("ada")
    assert [shop.restock("tea", 0), shop.restock("milk", 0)] == [7, 1]
    history = [(order.key, order.json()) for order in shop.latest_orders("ada")]
    assert history == [(orders[1], {"tea": 2}), (orders[0], {"tea": 1})]


@pytest.mark.usefixtures("disposable_nodes")
def test_stock_is_sold_exactly_once_and_shipped_while_nodes_are_killed(cluster: Cluster) -> None:
    users = [f"buyer-{number}" for number in range(BUYERS)]
    shipped: list[WatchEvent] = []
    may_ship = threading.Event()
    stop = threading.Event()

    class WorkerStopped(Exception):
        pass

    def ship(order: WatchEvent) -> None:
        if stop.is_set():
            raise WorkerStopped
        if order.key.startswith("order/{buyer-"):
            shipped.append(order)
            # The worker falls behind here, and is stopped before it has caught up.
            if len(shipped) == STOCK // 3:
                may_ship.wait()

    def run_worker() -> None:
        with contextlib.suppress(WorkerStopped):
            shop.run_worker(ship)

    # The client is closed first, which ends the worker even if the test fails.
    with ThreadPoolExecutor(BUYERS + 1) as pool, contextlib.ExitStack() as cleanup:
        shop = Shop(cleanup.enter_context(Client(cluster.addresses, timeout=TIMEOUT)))
        cleanup.callback(may_ship.set)
        shop.restock("teapot", STOCK)
        list(pool.map(lambda user: shop.add_to_cart(user, "teapot"), users))
        worker = pool.submit(run_worker)
        # Start the sale once the worker is following the feed.
        eventually(lambda: shop.data.exists("{worker}position"))

        # The buyers kill the nodes, so that the other checkouts are still in flight. The first kill
        # takes the leader of the stock, and the second one the majority of every shard.
        leader = cluster.leader_of("shop", "stock/teapot")
        victims = {1: leader, 20: next(node for node in cluster.nodes if node is not leader)}
        start = threading.Barrier(BUYERS)
        finished = itertools.count(1)
        majority_lost = threading.Event()

        def buy(user: str) -> str | None:
            start.wait(TIMEOUT)
            try:
                return shop.check_out(user)
            except CheckoutError:
                return None
            finally:
                if victim := victims.get(next(finished)):
                    victim.kill()
                    if victim is not leader:
                        majority_lost.set()

        checkouts = [pool.submit(buy, user) for user in users]
        assert majority_lost.wait(TIMEOUT)
        cluster.start()
        results = [checkout.result() for checkout in checkouts]
        sold = {order for order in results if order}

        def check_data() -> None:
            stock = shop.data.get("stock/teapot")
            assert stock is not None and stock.json() == 0
            orders = {order.key: order.json() for order in shop.data.scan("order/{buyer-")}
            assert orders == {order: {"teapot": 1} for order in sold}
            carts = {line.key for line in shop.data.scan("cart/{buyer-")}
            unlucky = [user for user, order in zip(users, results, strict=True) if not order]
            assert carts == {f"cart/{{{user}}}/teapot" for user in unlucky}

        assert len(sold) == STOCK
        check_data()

        # Stop the worker while it is behind. Its successor has only the stored position, and starts
        # while the whole cluster is down.
        eventually(lambda: len(shipped) == STOCK // 3)
        stop.set()
        may_ship.set()
        worker.result(TIMEOUT)
        stop.clear()
        cluster.kill()
        worker = pool.submit(run_worker)
        cluster.start()
        eventually(lambda: worker.done() or {order.key for order in shipped} == sold)
        assert not worker.done(), worker.exception()
        check_data()

        # A running worker also continues across a restart of the whole cluster.
        cluster.kill()
        cluster.start()
        shop.restock("teapot", 1)
        last = shop.check_out(users[results.index(None)])
        eventually(lambda: worker.done() or {order.key for order in shipped} == sold | {last})
        assert not worker.done(), worker.exception()
