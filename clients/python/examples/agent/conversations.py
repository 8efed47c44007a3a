"""Lists or deletes a user's conversations, which are the runs under `runs/USER/` (docs/getting-started/agent.md)."""

import argparse

import millrace.blocking

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("action", choices=["list", "delete"])
parser.add_argument("user")
arguments = parser.parse_args()


def list_conversations(basin: millrace.blocking.Basin, user: str) -> None:
    for run in basin.streams(f"runs/{user}/"):
        print(f"{run.name} has {basin.stream(run.name).describe().tail} records")


def delete_conversations(basin: millrace.blocking.Basin, user: str) -> None:
    for prefix in (f"runs/{user}/", f"summaries/{user}/"):
        for stream in basin.streams(prefix):
            basin.stream(stream.name).delete()


with millrace.blocking.Client() as client:
    action = list_conversations if arguments.action == "list" else delete_conversations
    action(client.basin("agent-demo"), arguments.user)
