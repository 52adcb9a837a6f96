#!/bin/bash -p
# srun [OPTION…] PROGRAM [ARG…]: runs a program as the tasks of a step, with what the job has that calls it.
#
# A job of several machines runs its script on the first one. On the others this program waits (--serve) for steps, in KOS_STEPS: a
# directory of the job, which all see. A step has a directory there with its words and its environment, and for each machine N of it
# N.order, the tasks that begin there; N.took; N.out and N.err, what they print; N.signals for them; and N.status at their end.
set -u

fail() {
    echo "srun: error: $*" >&2
    exit 1
}

# Options with a value, and those without or with one behind = at the most. What would change the result is in neither.
with_value="account accel-bind acctg-freq chdir comment constraint cores-per-socket cpu-bind cpu-freq cpus-per-gpu cpus-per-task
    distribution error exclude export gpu-bind gpu-freq gpus gpus-per-node gpus-per-task gres gres-flags hint input job-name jobid
    licenses mem mem-bind mem-per-cpu mem-per-gpu mpi msg-timeout network nodelist nodes ntasks ntasks-per-core ntasks-per-gpu
    ntasks-per-node ntasks-per-socket open-mode output partition priority profile qos relative reservation slurmd-debug
    sockets-per-node threads threads-per-core time time-min tres-bind tres-per-task wait wckey"
without="contiguous disable-status exact exclusive external-launcher immediate kill-on-bad-exit label no-kill overcommit overlap
    oversubscribe preserve-env propagate quiet quit-on-interrupt resv-ports unbuffered use-min-nodes verbose version whole"
declare -A short=([A]=account [c]=cpus-per-task [C]=constraint [D]=chdir [e]=error [E]=preserve-env [G]=gpus [i]=input [I]=immediate
    [J]=job-name [k]=no-kill [K]=kill-on-bad-exit [l]=label [L]=licenses [m]=distribution [n]=ntasks [N]=nodes [o]=output
    [O]=overcommit [p]=partition [q]=qos [Q]=quiet [r]=relative [s]=oversubscribe [t]=time [T]=threads [u]=unbuffered [v]=verbose
    [V]=version [w]=nodelist [W]=wait [x]=exclude)

# Its whole name: it may be shortened.
long() {
    local name found=()
    for name in $with_value $without; do
        [ "$name" != "$1" ] || { echo "$name" && return; }
        [[ $name != "$1"* ]] || found+=("$name")
    done
    [ ${#found[@]} = 1 ] && echo "${found[0]}"
}

host=${SLURMD_NODENAME:-$(uname -n)} steps=${KOS_STEPS:-}
words=("$@")
# Where the step's tasks begin here, and how many of them; the machine's place in the step.
first=0 mine='' node=0
# Machines of the job, and those of the step by their places among them.
machines=("$host") chosen=() here=0
if [ "$steps" ]; then
    machines=() here=$KOS_TASK
    while read -r _ name _; do machines+=("$name"); done <"${steps%/*}/hosts"
fi

pause() { # About a tenth of a second, without a process.
    read -rt 0.1 <&9
}

# What another machine's srun began here, until it ends.
follow() { # STEP/MACHINE
    local at=$1 told=0 first mine node chosen cwd pid words variables signals
    : >"$at.took"
    read -r first mine node chosen <"$at.order"
    mapfile -d '' -t words <"${at%/*}/words"
    mapfile -d '' -t variables <"${at%/*}/environment"
    read -r cwd <"${at%/*}/directory"
    {
        cd -- "$cwd" || exit
        exec env -i "${variables[@]}" SLURMD_NODENAME="$host" KOS_TASK="$KOS_TASK" KOS_STEP="$first $mine $node $chosen" "$0" "${words[@]}"
    } </dev/null >>"$at.out" 2>>"$at.err" 9<&- &
    pid=$!
    while kill -0 "$pid" 2>/dev/null; do
        if [ -e "$at.signals" ]; then
            mapfile -t signals <"$at.signals"
            for (( ; told < ${#signals[@]}; told++)); do kill "-${signals[told]}" "$pid"; done
        fi
        pause
    done
    wait "$pid"
    echo $? >"$at.ended" && mv "$at.ended" "$at.status"
}

script_runs() { # It is the job's first task. Where nobody says so it may run.
    local tasks
    tasks=$(<"${steps%/*}/tasks")
    [[ -z $tasks || $tasks = *$'\n0\t'* ]]
}

if [ "${1:-}" = --serve ]; then
    declare -A begun
    mkdir -p "$steps"
    # They are for the script, and for the steps' programs, which would not hear what is ignored here.
    trap : HUP INT USR1 USR2
    exec 9<> <(:)
    for ((turn = 0; ; turn++)); do
        ((turn % 10)) || script_runs || exit 0
        for order in "$steps"/*/"$KOS_TASK".order; do
            [[ -e $order && -z ${begun[$order]:-} ]] || continue
            begun[$order]=1
            follow "${order%.order}" 2>/dev/null &
        done
        pause
    done
fi

job=${SLURM_JOB_ID:-${SLURM_JOBID:-${KOS_JOB_ID:-}}}
cores=${KOS_CPUS:-${SLURM_CPUS_ON_NODE:-1}}
tasks=${SLURM_NTASKS:-1} cpus=1 nodes='' per_node='' only='' without_nodes='' relative=0 given=''
append='' label='' overcommit='' kills='' output='' error='' input='' mpi=none

count() { # OPTION VALUE
    [[ $2 =~ ^[1-9][0-9]{0,8}$ ]] || fail "--$1=$2: a number"
    echo "$2"
}

set_option() { # NAME VALUE
    case $1 in
    ntasks) tasks=$(count "$@") && given=1 || exit ;;
    ntasks-per-node) per_node=$(count "$@") || exit ;;
    cpus-per-task) cpus=$(count "$@") || exit ;;
    nodes)
        nodes=${2%%-*}
        if ! [[ $2 =~ ^[1-9][0-9]{0,5}(-[0-9]+)?$ && $nodes -le ${#machines[@]} ]]; then
            fail "--nodes=$2: the job runs on ${#machines[@]}"
        fi
        ;;
    nodelist) only=$2 ;;
    exclude) without_nodes=$2 ;;
    relative) relative=$2 ;;
    jobid) [ "$2" = "$job" ] || fail "--jobid=$2: steps are of the job that calls srun, which is ${job:-none}" ;;
    chdir) cd -- "$2" || exit ;;
    output) output=$2 ;;
    error) error=$2 ;;
    input) input=$2 ;;
    open-mode) append=$2 ;;
    mpi) mpi=$2 ;;
    label) label=1 ;;
    overcommit) overcommit=1 ;;
    kill-on-bad-exit) [ "$2" = 0 ] || kills=1 ;;
    version) echo "slurm 22.05.8" && exit ;;
    export)
        local words word
        IFS=, read -ra words <<<"$2"
        for word in "${words[@]}"; do
            [[ $word = ALL || $word = ?*=* ]] || fail "--export=$word: ALL, or NAME=VALUE"
            [ "$word" = ALL ] || export "${word?}"
        done
        ;;
    esac
}

while [ $# -gt 0 ]; do
    word=$1
    case $word in
    --) shift && break ;;
    --*) name=${word#--} value='' ;;
    -?*) name=${short[${word:1:1}]:-} value=${word:2} ;;
    *) break ;;
    esac
    shift
    if [[ $word = --*=* ]]; then
        name=${name%%=*} value=${word#*=}
    fi
    name=$(long "$name") || fail "$word: not taken here, as it might change the result"
    if [[ " ${with_value//$'\n'/ } " = *" $name "* ]]; then
        if [[ -z $value && $word != --*=* ]]; then
            [ $# -gt 0 ] || fail "$word wants a value"
            value=$1
            shift
        fi
    elif [[ $word = -[!-]?* && $name != kill-on-bad-exit && $name != immediate ]]; then
        # Several letters behind one dash.
        set -- "-$value" "$@"
        value=''
    fi
    set_option "$name" "$value"
done

[ -n "$job" ] || fail "it starts the steps of a job: call it in a script, and submit that with kos submit"
[ $# -gt 0 ] || fail "which program? srun [OPTION…] PROGRAM [ARG…]"
type -P -- "$1" >/dev/null || { echo "srun: error: $1: no such program" >&2 && exit 127; }
[[ $tasks = 1 || $mpi = none ]] || fail "--mpi=$mpi: it does not connect the processes of MPI: mpirun PROGRAM does"

# Which machines it is for, and how many tasks each has: as many as another, or one more for the first ones.
if [ "${KOS_STEP:-}" ]; then
    read -r first mine node list <<<"$KOS_STEP"
    read -ra chosen <<<"$list"
else
    for ((at = relative; at < ${#machines[@]}; at++)); do
        [[ -z $only || ,$only, = *,${machines[at]},* ]] || continue
        [[ ,$without_nodes, != *,${machines[at]},* ]] || continue
        chosen+=("$at")
    done
    wanted=${nodes:-$((tasks < ${#chosen[@]} ? tasks : ${#chosen[@]}))}
    ((wanted > 0 && wanted <= ${#chosen[@]})) || fail "the job has no such machines: it runs on ${machines[*]}"
    chosen=("${chosen[@]:0:wanted}")
    [ -z "$per_node" ] || [ "$given" ] || tasks=$((per_node * wanted))
    ((tasks >= wanted)) || fail "$tasks tasks are too few for $wanted machines"
fi
count=${#chosen[@]}
share() { # NODE: its tasks
    echo $((tasks / count + ($1 < tasks % count ? 1 : 0)))
}
most=$(share 0)
((most * cpus <= cores)) || [ "$overcommit" ] ||
    fail "$most tasks of $cpus cores want more than the $cores of the job: #SBATCH --ntasks=$tasks --cpus-per-task=$cpus"

names=''
for at in "${chosen[@]}"; do names+=${names:+,}${machines[at]}; done
each=$most
((count == 1)) || each="$most(x$count)"
((tasks % count == 0)) || each="$most(x$((tasks % count))),$((most - 1))(x$((count - tasks % count)))"
all=$(IFS=, && echo "${machines[*]}")
export SLURM_JOB_ID=$job SLURM_JOBID=$job SLURM_NODELIST=$all SLURM_JOB_NODELIST=$all SLURM_STEP_NODELIST=$names SLURMD_NODENAME=$host
export SLURM_NNODES=$count SLURM_JOB_NUM_NODES=${#machines[@]} SLURM_STEP_NUM_NODES=$count SLURM_NODEID=$node
export SLURM_NTASKS=$tasks SLURM_NPROCS=$tasks SLURM_NTASKS_PER_NODE=$most SLURM_TASKS_PER_NODE=$each SLURM_STEP_NUM_TASKS=$tasks
export SLURM_STEP_TASKS_PER_NODE=$each SLURM_CPUS_PER_TASK=$cpus SLURM_CPUS_ON_NODE=$cores SLURM_JOB_CPUS_PER_NODE=$cores
# With this MPI believes that srun connects the tasks, even a single one.
unset SLURM_STEP_ID SLURM_STEPID
[ "$tasks" = 1 ] || export SLURM_STEP_ID=0 SLURM_STEPID=0

file() { # PATTERN RANK
    local rest=$1 name='' value
    while [[ $rest =~ ^([^%]*)%([0-9]*)(.)(.*)$ ]]; do
        case ${BASH_REMATCH[3]} in
        t) value=$2 ;;
        j) value=$job ;;
        J) value=$job.0 ;;
        A) value=${SLURM_ARRAY_JOB_ID:-$job} ;;
        a) value=${SLURM_ARRAY_TASK_ID:-4294967294} ;;
        n | s) value=0 ;;
        N) value=$host ;;
        x) value=${SLURM_JOB_NAME:-} ;;
        u) value=${USER:-} ;;
        %) value=% ;;
        *) fail "${BASH_REMATCH[0]}: known are %t %j %J %A %a %n %s %N %x %u, or %% for a percent sign" ;;
        esac
        [[ -z ${BASH_REMATCH[2]} || ! $value =~ ^[0-9]+$ ]] || printf -v value "%0${BASH_REMATCH[2]}d" "$value"
        name+=${BASH_REMATCH[1]}$value rest=${BASH_REMATCH[4]}
    done
    echo "$name$rest"
}

# Tasks may print to one file, so it is emptied before the first of them begins.
[ "$output" != none ] || output=/dev/null
[ "$output" != all ] || output=''
[ "$error" != none ] || error=/dev/null
[[ ${append:-${SLURM_OPEN_MODE:-}} = a* || ${KOS_STEP:-} ]] || for ((rank = 0; rank < tasks; rank++)); do
    for pattern in "$output" "$error"; do
        [ -z "$pattern" ] || { name=$(file "$pattern" "$rank") && : >"$name"; } || exit
    done
done

become() { # RANK: its variables and files
    export SLURM_PROCID=$1 SLURM_LOCALID=$(($1 - first)) SLURM_GTIDS=$1
    unset KOS_STEP
    [ -z "$steps" ] || export RANK=$1 WORLD_SIZE=$tasks LOCAL_RANK=$SLURM_LOCALID PET_NNODES=$count PET_NODE_RANK=$SLURM_NODEID
    local name
    case $input in
    none) exec </dev/null ;;
    '' | all)
        # Who reads a file reads all of it; nobody else can be given a copy.
        [ "$1" = 0 ] || if [ -f /dev/stdin ]; then exec </dev/stdin; else exec </dev/null; fi
        ;;
    *[!0-9]*) name=$(file "$input" "$1") && exec <"$name" || exit ;;
    *) [ "$1" = "$input" ] || exec </dev/null ;;
    esac
    [ -z "$output" ] || { name=$(file "$output" "$1") && exec >>"$name" || exit; }
    if [ "$error" ]; then
        name=$(file "$error" "$1") && exec 2>>"$name" || exit
    elif [ "$output" ]; then
        exec 2>&1
    fi
}

# Here, and in the order of the machines elsewhere.
own='' begins=0
[ "$mine" ] || for ((node = 0; node < count; node++)); do
    if [ "${chosen[node]}" = "$here" ]; then
        own=$node first=$begins mine=$(share "$node")
        export SLURM_NODEID=$node
    fi
    begins=$((begins + $(share "$node")))
done
if [[ ${mine:-0} = 1 && -z $label && ($count = 1 || ${KOS_STEP:-}) ]]; then
    become "$first"
    exec -- "$@"
fi

far() { # NODE FIRST: the tasks of another machine
    local at=$steps/$step/${chosen[$1]} signal copies=() lasts began=$SECONDS
    for signal in HUP INT USR1 USR2 TERM; do
        # shellcheck disable=SC2064 # which signal is known now
        trap "echo $signal >>'$at.signals'" "$signal"
    done
    : >"$at.out" && : >"$at.err" || exit
    (trap '' HUP INT USR1 USR2 TERM && exec sleep infinity) &
    lasts=$!
    disown "$lasts"
    (trap '' HUP INT USR1 USR2 TERM && exec tail ---disable-inotify -s 0.05 --pid="$lasts" -c +1 -f "$at.out") &
    copies+=($!)
    (trap '' HUP INT USR1 USR2 TERM && exec tail ---disable-inotify -s 0.05 --pid="$lasts" -c +1 -f "$at.err" >&2) &
    copies+=($!)
    echo "$2 $(share "$1") $1 ${chosen[*]}" >"$at.new" && mv "$at.new" "$at.order"
    until [ -e "$at.status" ]; do
        [ -e "$at.took" ] || ((SECONDS - began < 30)) || {
            kill -KILL "$lasts"
            fail "${machines[chosen[$1]]} does not begin the step"
        }
        pause
    done
    kill -KILL "$lasts"
    while kill -0 "${copies[@]}" 2>/dev/null; do pause; done
    exit "$(<"$at.status")"
}

mark() { # RANK: before each line
    trap '' HUP INT USR1 USR2 TERM
    exec sed -u "s/^/$1: /"
}

run() { # RANK PROGRAM…
    become "$1"
    local rank=$1 status
    shift
    [ "$label$kills" ] || exec -- "$@"
    # By a signal the program ends alone, if it does.
    trap : HUP INT USR1 USR2 TERM
    if [ "$label" ]; then
        { trap : HUP INT USR1 USR2 TERM; "$@" 2>&1 >&3 3>&- | mark "$rank" >&2; exit "${PIPESTATUS[0]}"; } 3>&1 | mark "$rank"
        status=${PIPESTATUS[0]}
    else
        "$@"
        status=$?
    fi
    [[ $status = 0 || -z $kills ]] || kill "$$"
    exit "$status"
}

# Each task has a group of processes, which gets the signals that this one gets.
set -m
pids=() highest=0
# shellcheck disable=SC2317 # traps call it
pass() { # SIGNAL
    local pid
    for pid in "${pids[@]}"; do kill "-$1" -- "-$pid" 2>/dev/null; done
}
for signal in HUP INT USR1 USR2 TERM; do
    # shellcheck disable=SC2064 # which signal is known now
    trap "pass $signal" "$signal"
done
if [[ $count != 1 || -z $own ]] && [ -z "${KOS_STEP:-}" ]; then
    exec 9<> <(:)
    step=0
    mkdir -p "$steps"
    until mkdir "$steps/$step" 2>/dev/null; do
        ((++step < 100000)) || fail "$steps: a step cannot be written there"
    done
    printf '%s\0' "${words[@]}" >"$steps/$step/words"
    env -0 >"$steps/$step/environment"
    pwd >"$steps/$step/directory"
    begins=0
    for ((node = 0; node < count; node++)); do
        [ "$node" = "$own" ] || { far "$node" "$begins" & pids+=($!); }
        begins=$((begins + $(share "$node")))
    done
fi
for ((rank = first; rank < first + ${mine:-0}; rank++)); do
    run "$rank" "$@" &
    pids+=($!)
done
for pid in "${pids[@]}"; do
    # A signal ends a wait, and says nothing of the task.
    while kill -0 "$pid" 2>/dev/null; do wait "$pid"; done
    wait "$pid"
    status=$?
    ((status <= highest)) || highest=$status
    [[ $status = 0 || -z $kills ]] || pass TERM
done
exit "$highest"
