"""The chat in examples/chat, while a region is cut off."""

import re
import textwrap
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from chat import Chat, create_keyspaces
from cluster import REPOSITORY, TIMEOUT, eventually
from coterie import Client
from regions import REGIONS, run_regional_cluster

ROOM = "lobby"
MESSAGES_PER_ROUND = 3


def test_book_shows_the_current_code() -> None:
    source = (REPOSITORY / "examples/chat/chat.py").read_text()
    page = (REPOSITORY / "docs/chat.md").read_text()
    setup, *methods = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    assert setup in source
    assert "\n".join(methods) == textwrap.dedent(source.partition("class Chat:\n")[2])


def test_chat_works_in_a_region_that_is_cut_off_and_converges(tmp_path: Path) -> None:
    # Each region has one user, who is named after it. These are their acknowledged messages.
    posted: dict[str, set[str]] = {region: set() for region in REGIONS}

    # The clients are closed first, which ends the indexer even if the test fails.
    with (
        run_regional_cluster(tmp_path) as cluster,
        ThreadPoolExecutor(len(REGIONS) + 1) as pool,
        ExitStack() as cleanup,
    ):
        clients = {
            region: cleanup.enter_context(Client(cluster.addresses(region), timeout=TIMEOUT))
            for region in REGIONS
        }
        create_keyspaces(clients["eu"], dict.fromkeys(REGIONS, 3))
        chats = {region: Chat(client) for region, client in clients.items()}

        def post_messages(region: str) -> None:
            chats[region].heartbeat(ROOM, region)
            for _ in range(MESSAGES_PER_ROUND):
                posted[region].add(chats[region].post(ROOM, region, f"Hello from {region}"))

        def post_in_all_regions() -> set[str]:
            """Returns all messages so far. Any error fails the test."""
            list(pool.map(post_messages, REGIONS))
            return {key for keys in posted.values() for key in keys}

        def history(region: str) -> set[str]:
            return {message.key for message in chats[region].history(ROOM)}

        def unread(region: str) -> dict[str, int]:
            return {user: chats[region].unread(ROOM, user) for user in REGIONS}

        def is_indexed(region: str, messages: set[str]) -> bool:
            assert not indexer.done(), indexer.exception()
            return messages <= set(chats[region].search("hello"))

        for region, chat in chats.items():
            chat.join(ROOM, region)
        eventually(lambda: all(set(chat.members(ROOM)) == set(REGIONS) for chat in chats.values()))
        chats["us"].edit_profile("ada", name="Ada", city="Paris")
        before_cut = post_in_all_regions()
        indexer = pool.submit(chats["eu"].run_indexer, "eu")
        eventually(lambda: all(history(region) == before_cut for region in REGIONS))
        counts = dict.fromkeys(REGIONS, 2 * MESSAGES_PER_ROUND)
        eventually(lambda: all(unread(region) == counts for region in REGIONS))
        eventually(lambda: all(chat.profile("ada") for chat in chats.values()))
        eventually(lambda: is_indexed("eu", before_cut))

        # The region of the bootstrap node and the indexer is cut off. Both sides keep writing.
        cluster.cut_off("eu")
        chats["eu"].edit_profile("ada", city="London")
        chats["us"].edit_profile("ada", status="away")
        post_in_all_regions()
        # Writes must also succeed once the failure detector has noticed the cut.
        eventually(lambda: cluster.has_detected_cut("eu"))
        post_in_all_regions()
        # This resets the count of the first round. The user has not seen the later ones.
        chats["eu"].mark_read(ROOM, "eu")
        assert chats["eu"].unread(ROOM, "eu") == 0
        assert history("eu") == before_cut | posted["eu"]
        assert history("us") & posted["eu"] <= before_cut
        eventually(lambda: is_indexed("eu", posted["eu"]))

        cluster.heal()
        messages = post_in_all_regions()
        profile = {"name": b"Ada", "city": b"London", "status": b"away"}
        counts = {user: len(messages - posted[user]) for user in REGIONS}
        counts["eu"] -= len(before_cut - posted["eu"])

        def wait_until_converged(region: str) -> None:
            eventually(lambda: chats[region].profile("ada") == profile)
            eventually(lambda: history(region) == messages)
            eventually(lambda: unread(region) == counts)
            eventually(lambda: set(chats[region].online(ROOM)) == set(REGIONS))
            eventually(lambda: is_indexed(region, messages))

        list(pool.map(wait_until_converged, REGIONS))
        assert chats["eu"].history(ROOM) == chats["us"].history(ROOM) == chats["ap"].history(ROOM)
