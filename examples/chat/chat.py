"""A chat in which every region accepts writes, even while it is cut off from the others.

docs/chat.md explains this file. `chat_demo.py` runs it.
"""

import re
import secrets
import time
from collections.abc import Mapping

from coterie import Client, Entry, FieldValue, WatchLostError, op


def create_keyspaces(client: Client, replicas: Mapping[str, int] | None) -> None:
    create = client.create_keyspace
    create("profiles", replicas=replicas, merge="record", exist_ok=True)
    create("rooms", replicas=replicas, merge="record", feed_retention=24 * 3600, exist_ok=True)
    create("presence", replicas=replicas, default_ttl=60, exist_ok=True)
    create("search", replicas=replicas, exist_ok=True)


class Chat:
    def __init__(self, client: Client) -> None:
        self.profiles = client.keyspace("profiles", level="local_quorum")
        self.rooms = client.keyspace("rooms", level="local_quorum")
        self.presence = client.keyspace("presence", level="local_quorum")
        self.index = client.keyspace("search", level="local_quorum")

    def edit_profile(self, user: str, **fields: str) -> None:
        self.profiles.update(user, set=fields)

    def profile(self, user: str) -> dict[str, FieldValue]:
        return self.profiles.get_fields(user)

    def join(self, room: str, user: str) -> None:
        self.rooms.update_set(f"members/{{{room}}}", add=[user])

    def members(self, room: str) -> list[str]:
        entry = self.rooms.get(f"members/{{{room}}}")
        return entry.json() if entry else []

    def post(self, room: str, user: str, text: str) -> str:
        key = f"message/{{{room}}}/{time.time_ns():020}-{secrets.token_hex(4)}"
        readers = [member for member in self.members(room) if member != user]
        counts = [op.increment(f"unread/{{{room}}}/{reader}") for reader in readers]
        self.rooms.write_batch([op.update(key, set={"user": user, "text": text}), *counts])
        return key

    def history(self, room: str, limit: int = 50) -> list[Entry]:
        return list(self.rooms.scan(f"message/{{{room}}}/", reverse=True, limit=limit))

    def unread(self, room: str, user: str) -> int:
        entry = self.rooms.get(f"unread/{{{room}}}/{user}")
        return entry.json() if entry else 0

    def mark_read(self, room: str, user: str) -> None:
        self.rooms.delete(f"unread/{{{room}}}/{user}")

    def heartbeat(self, room: str, user: str) -> None:
        self.presence.put(f"{{{room}}}/{user}", user)

    def online(self, room: str) -> list[str]:
        return [entry.text for entry in self.presence.scan(f"{{{room}}}/")]

    def search(self, word: str) -> list[str]:
        return [entry.text for entry in self.index.scan(f"word/{{{word.lower()}}}/")]

    def index_message(self, key: str, text: str) -> None:
        for word in set(re.findall(r"\w{1,50}", text.lower())):
            self.index.put(f"word/{{{word}}}/{key}", key)

    def run_indexer(self, name: str) -> None:
        while True:
            position = self.index.get(f"position/{name}")
            token = position.text if position else None
            try:
                with self.rooms.watch("message/", resume_from=token, snapshot=True) as feed:
                    for batch in feed:
                        for event in batch.events:
                            if isinstance(text := event.fields.get("text"), bytes):
                                self.index_message(event.key, text.decode())
                        self.index.put(f"position/{name}", batch.token)
            except WatchLostError:
                self.index.delete(f"position/{name}")
