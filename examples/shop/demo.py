"""Runs the shop against a cluster, such as `coterie dev`."""

import argparse
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from coterie import Client
from shop import CheckoutError, Shop

BUYERS = 80
STOCK = 60


def buy_teapot(shop: Shop, user: str) -> bool:
    """Returns whether the user got a teapot."""
    shop.add_to_cart(user, "teapot")
    try:
        shop.check_out(user)
    except CheckoutError:
        shop.add_to_cart(user, "teapot", -1)
        return False
    return True


def run_sale(shop: Shop) -> None:
    print(f"{shop.restock('teapot', STOCK)} teapots in stock")
    with ThreadPoolExecutor(BUYERS) as pool:
        sold = sum(pool.map(lambda number: buy_teapot(shop, f"user-{number}"), range(BUYERS)))
    print(f"{sold} of {BUYERS} buyers got one")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("command", choices=["sale", "worker"])
    parser.add_argument("--nodes", default="127.0.0.1:7400,127.0.0.1:7410,127.0.0.1:7420")
    arguments = parser.parse_args()
    # Calls wait for up to a minute, which is long enough for the whole cluster to restart.
    with Client(arguments.nodes, timeout=60) as client, suppress(KeyboardInterrupt):
        shop = Shop(client)
        if arguments.command == "sale":
            run_sale(shop)
        else:
            shop.run_worker(lambda order: print(f"shipping {order.key}: {order.text}", flush=True))


if __name__ == "__main__":
    main()
