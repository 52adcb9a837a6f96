"""Generates cases for compare.py from a seed.

A case submits one script. Its options are spread over the header, the environment and the command line in all their
spellings, and some of them replace a different value in an earlier place. The case prints the script's arguments and
variables, the layout of a step's tasks, the files that the job has written, and the job's final state.
"""

import random
import shlex
from dataclasses import dataclass, field

from options import read_table

OPTIONS = {option.name: option for option in read_table("sbatch")}
PLACES = ("header", "environment", "command line")

# Requests that fit on one node with two cores, and on two nodes with one core each.
SIZES: dict[int, list[dict[str, str | None]]] = {
    1: [
        {},
        {"ntasks": "2"},
        {"nodes": "1", "ntasks-per-node": "2"},
        {"ntasks": "1", "cpus-per-task": "2"},
        {"ntasks": "2", "tasks-per-node": "2"},
        {"ntasks": "1", "exclusive": None},
        {"ntasks": "1", "mincpus": "2"},
        {"nodes": "1", "ntasks": "3", "overcommit": None},
    ],
    2: [
        {"nodes": "2"},
        {"ntasks": "2"},
        {"nodes": "2", "ntasks-per-node": "1"},
        {"ntasks": "2", "ntasks-per-node": "1"},
        {"nodes": "1-2", "ntasks": "2", "ntasks-per-node": "1"},
        {"nodes": "2", "ntasks": "2", "exclusive": None},
        {"nodes": "2", "ntasks": "3", "overcommit": None},
        {"nodes": "2", "ntasks": "4", "overcommit": None, "distribution": "cyclic"},
    ],
}
# A case has at most one option from each group.
CHOICES: list[dict[str, list[str | None]]] = [
    {"job-name": ["a", "two words", "it's", 'say "x"']},
    # Slurm gives a job all the time until its deadline, so that the later tasks of an array would miss it.
    {"array": ["0-0%1", "5", "1-2%1", "2,7", "1-5:4"], "deadline": ["now+30days"]},
    {"time": ["5", "1:00:00", "1-0", "0", "infinite", "0:0:0"]},
    {"mem": ["100", "200M", "102400K"], "mem-per-cpu": ["50", "100M"]},
    {"output": ["out", "%x.log", "%A-%3a.log", "%u%%"]},
    {"error": ["err", "%A_%a.err"]},
    {"open-mode": ["append", "truncate"]},
    {"chdir": ["below", "./below"]},
    {"export": ["ALL", "ALL,B=3", "ALL,A=4,C=5"]},
    {"partition": ["kos", "gpu"]},
    {"requeue": [None], "no-requeue": [None]},
    {"dependency": ["singleton"]},
    {"begin": ["now", "now+1", "2020-01-01T10:00"]},
    {"signal": ["USR1@10", "B:HUP"]},
    {"propagate": [None, "STACK"]},
    # The table says that these cannot change the result.
    {"comment": ["text"], "mail-type": ["NONE"], "nice": [None, "5"], "priority": ["7"], "contiguous": [None]},
    {"kill-on-invalid-dep": ["yes"], "wait-all-nodes": ["1"], "use-min-nodes": [None], "switches": ["1"]},
]
# Values that would change or prevent the run, and a later value that undoes each.
REPLACED = [
    ("exclude", "n1,n2,localhost", ""),
    ("constraint", "absent", ""),
    ("dependency", "afterok:99999", "singleton"),
]
ARGUMENTS = ["1", "two words", "", '{"rate": 0.1}', "--time=1", "$A", "#", "%20"]
STEP_OPTIONS = ["", "", "-n1 -N1", "-O -N$SLURM_NNODES -n4 -m block", "-O -N$SLURM_NNODES -n3 -m cyclic"]
VARIABLES = (
    "JOB_NAME NTASKS NPROCS NNODES JOB_NUM_NODES TASKS_PER_NODE CPUS_ON_NODE JOB_CPUS_PER_NODE MEM_PER_NODE "
    "MEM_PER_CPU ARRAY_TASK_ID ARRAY_TASK_MIN ARRAY_TASK_MAX ARRAY_TASK_COUNT JOB_PARTITION JOB_DEPENDENCY "
    "OVERCOMMIT PROCID"
)


@dataclass
class Case:
    random: random.Random
    header: list[str] = field(default_factory=list)
    environment: dict[str, str] = field(default_factory=dict)
    words: list[str] = field(default_factory=list)

    def spell(self, name: str, value: str | None) -> list[str]:
        option = OPTIONS[name]
        prefix = name[:-1] if sum(other.startswith(name[:-1]) for other in OPTIONS) == 1 else name
        long, short = f"--{self.random.choice([name, prefix])}", f"-{option.letter}"
        if value is None:
            spellings = [[long], [short]]
        elif option.marker == ":" or not value:
            return [f"{long}={value}"]
        else:
            spellings = [[f"{long}={value}"], [long, value], [short + value], [short, value]]
        return self.random.choice(spellings if option.letter else spellings[: len(spellings) // 2])

    def add(self, name: str, values: list[str | None]) -> None:
        """Gives an option each value in turn, so that the last one counts."""
        option = OPTIONS[name]
        variable = next((variable for variable in option.variables if variable.startswith("SBATCH_")), None)
        has_variable = variable and option.marker != ":" and all(value != "" for value in values)
        places = [place for place in PLACES if has_variable or place != "environment"]
        places = sorted(self.random.choices(places, k=len(values)), key=PLACES.index)
        for value, place in zip(values, places, strict=True):
            if place == "header":
                comment = self.random.choice(["", " # note"])
                self.header.append(f"#SBATCH {shlex.join(self.spell(name, value))}{comment}")
            elif place == "command line":
                self.words += self.spell(name, value)
            elif variable:
                self.environment[variable] = value or "1"


def generate(seed: int, nodes: int) -> str:
    """Returns a bash command line."""
    case = Case(random.Random(f"{seed} {nodes}"))
    pick = case.random
    chosen = {name: [value] for name, value in pick.choice(SIZES[nodes]).items()}
    for group in pick.sample(CHOICES, 6):
        name = pick.choice(list(group))
        chosen[name] = pick.choices(group[name], k=pick.randint(1, 2))
    name, *values = pick.choice(REPLACED)
    chosen[name] = [*values]
    for name in pick.sample(list(chosen), len(chosen)):
        case.add(name, chosen[name])
    step = "sh -c 'echo task $SLURM_PROCID $SLURM_LOCALID $SLURM_NODEID $SLURM_NTASKS $SLURM_STEP_TASKS_PER_NODE'"
    # The tasks of an array may share a file, in which Slurm lets them overwrite each other.
    script = [
        "#!/bin/bash",
        *case.header,
        "{",
        f'for name in {VARIABLES}; do name=SLURM_$name; echo "$name=${{!name-unset}}"; done',
        """printf '[%s]' "$@" "$A$B$C" "${PWD#"$SLURM_SUBMIT_DIR"}"; echo""",
        f"srun {pick.choice(STEP_OPTIONS)} {step} 2>/dev/null | sort",
        '} > "$SLURM_SUBMIT_DIR/report-$SLURM_ARRAY_TASK_ID"',
        f"echo out; echo err >&2; exit {pick.choice([0, 0, 3])}",
    ]
    variables = [f"{name}={shlex.quote(value)}" for name, value in case.environment.items()]
    options, arguments = shlex.join(case.words), shlex.join(pick.sample(ARGUMENTS, pick.randint(0, 3)))
    text = shlex.quote("\n".join(script))
    submit = f"A=1 B=2 {' '.join(variables)} sbatch --parsable {options} $PWD/script {arguments}"
    return f"mkdir below; echo {text} > script; id=$({submit}) && outcome"
