"""The examples at the end of `--help`. A command shows those that run it or one of its subcommands."""

QUICK_START = (
    "quorumlog dev",
    "quorumlog topic create orders -p 6",
    "echo hello | quorumlog produce orders",
    "quorumlog consume orders --until end",
)

EXAMPLES = (
    *QUICK_START,
    "quorumlog dev --nodes 1 --data ./dev-data",
    "quorumlog topic create clicks -c retention.ms=12h -c retention.bytes=10GiB",
    "quorumlog topic list --output json",
    "quorumlog topic describe orders",
    "quorumlog topic alter orders -c retention.ms=30d --dry-run",
    "quorumlog topic alter orders --partitions 12",
    "quorumlog topic delete-records orders --before @-7d --dry-run",
    "quorumlog topic delete orders --if-exists",
    "echo user1:paid | quorumlog produce orders -K : -H source=shell",
    "quorumlog produce orders orders.csv --key-field id",
    "quorumlog produce orders events.jsonl --key-field user.id",
    "quorumlog produce orders backup.jsonl --format records",
    "quorumlog consume orders --last 10",
    "quorumlog consume orders refunds -o @-1h --format '%t %k %v'",
    "quorumlog consume orders -g billing",
    "quorumlog consume orders --until end --output json > backup.jsonl",
    "quorumlog consume orders --parquet orders.parquet",
    "quorumlog group list",
    "quorumlog group describe billing",
    "quorumlog group reset billing -t orders --to @-2h --dry-run",
    "quorumlog group reset billing -t orders -p 0 --to 1500",
    "quorumlog group delete billing",
    "quorumlog cluster init -b node1:7070 --expect 3",
    "quorumlog cluster status",
    "quorumlog cluster upgrade --dry-run",
    "quorumlog cluster transfer orders 0 --to 2",
    "quorumlog cluster add node4:7170",
    "quorumlog cluster drain 4 --timeout 2h",
    "quorumlog cluster remove 4",
    "quorumlog cluster reassign --balance --dry-run",
    "quorumlog cluster reassign orders 0 --to 2,3,4",
    "quorumlog cluster recover orders 0",
    "quorumlog bench produce --seconds 30s --size 1KiB",
    "quorumlog bench failover --kills 10",
    "quorumlog doctor -b node1:7070,node2:7070",
    "quorumlog top --interval 5s",
    "quorumlog node --config node.toml",
    "quorumlog config init > node.toml",
    "quorumlog config check --config node.toml",
    "quorumlog config explain rack",
    "quorumlog cert pki --node 1=node1 --node 2=node2 --node 3=node3 --client admin",
    "quorumlog chaos run --seconds 2m --faults kill,pause",
    "quorumlog chaos judge ./run-1",
    "quorumlog completion bash > ~/.local/share/bash-completion/completions/quorumlog",
    "quorumlog completion zsh > ~/.zfunc/_quorumlog",
)


def examples_section(command: str) -> str:
    """Return the section for a command such as `quorumlog topic create`; empty if it has no examples."""
    lines = QUICK_START if command == "quorumlog" else [line for line in EXAMPLES if f"{command} " in f"{line} "]
    return "\nexamples:\n" + "".join(f"  {line}\n" for line in lines) if lines else ""
