"""Runs the chat on a local cluster. `--region` needs `coterie dev --regions eu,us,ap`."""

import argparse
from contextlib import suppress

from chat import Chat, create_keyspaces
from coterie import Client

# The first node of each region.
NODES = {"eu": "127.0.0.1:7400", "us": "127.0.0.1:7410", "ap": "127.0.0.1:7420"}
ROOM = "lobby"


def say(chat: Chat, user: str, text: str) -> None:
    chat.join(ROOM, user)
    chat.heartbeat(ROOM, user)
    chat.mark_read(ROOM, user)
    chat.post(ROOM, user, text)
    for message in reversed(chat.history(ROOM)):
        author, body = message.fields["user"], message.fields["text"]
        assert isinstance(author, bytes) and isinstance(body, bytes)
        print(f"<{author.decode()}> {body.decode()}")
    print("online:", *chat.online(ROOM))
    print("unread:", *(f"{member}={chat.unread(ROOM, member)}" for member in chat.members(ROOM)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--region", choices=NODES)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("setup")
    commands.add_parser("indexer")
    commands.add_parser("search").add_argument("word")
    say_command = commands.add_parser("say")
    say_command.add_argument("user")
    say_command.add_argument("text")
    arguments = parser.parse_args()
    node = NODES.get(arguments.region, "127.0.0.1:7400")
    with Client(node, timeout=60) as client, suppress(KeyboardInterrupt):
        chat = Chat(client)
        if arguments.command == "setup":
            create_keyspaces(client, dict.fromkeys(NODES, 3) if arguments.region else None)
        elif arguments.command == "say":
            say(chat, arguments.user, arguments.text)
        elif arguments.command == "search":
            print(*chat.search(arguments.word), sep="\n")
        else:
            chat.run_indexer(arguments.region or "local")


if __name__ == "__main__":
    main()
