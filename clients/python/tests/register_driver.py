"""Runs the commands on standard input with one default client, for a test that checks histories.

    python register_driver.py NODE...

The commands are `put KEY VALUE`, `delete KEY` and `get KEY`. Each prints one line: `ok`,
`value VALUE`, `absent`, `failed` if it had no effect, or `unknown`.
"""

import sys

from coterie import Client, CoterieError, Keyspace, Outcome


def run(keyspace: Keyspace, line: str) -> str:
    try:
        match line.rstrip("\n").split(" ", 2):
            case ["put", key, value]:
                keyspace.put(key, value)
            case ["delete", key]:
                keyspace.delete(key)
            case ["get", key]:
                entry = keyspace.get(key)
                return "absent" if entry is None else f"value {entry.text}"
            case _:
                sys.exit(f"invalid command {line!r}")
    except CoterieError as error:
        print(f"{line.strip()}: {error}", file=sys.stderr)
        return "unknown" if error.outcome is Outcome.UNKNOWN else "failed"
    return "ok"


def main() -> None:
    with Client(",".join(sys.argv[1:])) as client:
        keyspace = client.keyspace()
        for line in sys.stdin:
            print(run(keyspace, line), flush=True)


if __name__ == "__main__":
    main()
