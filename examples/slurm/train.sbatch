#!/bin/bash
# sbatch --nodes=4 --time=8:00:00 train.sbatch my.py --args
#SBATCH --job-name=everstep
#SBATCH --nodes=2-4
#SBATCH --gpus-per-node=8
#SBATCH --cpus-per-task=64
#SBATCH --time=24:00:00
#SBATCH --output=%x-%j.log
# The job outlives its nodes. Two minutes before its time is over it saves, is queued again, and goes on with its log.
#SBATCH --no-kill
#SBATCH --signal=TERM@120
#SBATCH --requeue
#SBATCH --open-mode=append

export folder=$PWD/everstep-$SLURM_JOB_ID # on a file system that all nodes share
export first=${SLURMD_NODENAME:-$(hostname)}
port=$((20000 + SLURM_JOB_ID % 10000)) # jobs that share a node need different ones
export self=$SLURM_JOB_ID # for Slurm's commands. The last task of a job array has the id of the whole array:
[ "$self" != "$SLURM_ARRAY_JOB_ID" ] || self+=_$SLURM_ARRAY_TASK_ID
export EVERSTEP_LIGHTHOUSE=$first:$port EVERSTEP_JOB_ID=$SLURM_JOB_ID EVERSTEP_TOKEN_FILE=$folder/token

[ $# -gt 0 ] || set -- examples/train.py --epochs 1000 --checkpoints "$folder/checkpoints"

train() { # the script; on each node, with a replica group for each GPU
  groups=${SLURM_GPUS_ON_NODE:-1} nodes=$SLURM_STEP_NUM_NODES
  export NUM_REPLICA_GROUPS=$((groups * nodes))
  exec everstep run --replica-groups "$groups" --max-restarts 100 --term-timeout 110 --tee 3 --log-dir "$folder/$SLURMD_NODENAME" "$@"
}

on_each_node() { # train, and again if `everstep run` is killed
  # srun would mix lines of over 1,000 bytes with those of other nodes.
  exec > >(trap '' TERM && LC_ALL=C exec sed -uE "s/.{900}/&\n/g; s/^/$SLURMD_NODENAME /mg") 2>&1
  requeue_without_first_node &>/dev/null &
  disown
  trap 'touch "$folder/unfinished"; kill -USR1 $agent' TERM # it is to leave; a second SIGTERM would mean at once
  while true; do
    train "$@" &
    agent=$!
    while kill -0 $agent 2>/dev/null; do wait $agent; done # a signal ends `wait`, too
    wait $agent
    code=$?
    case $code in 0 | 2 | 90 | 92 | 93) exit $code ;; esac # see docs/command-line.md
    [ -e "$folder/unfinished" ] && exit $code
    sleep 5
  done
}

requeue_without_first_node() { # Slurm does not do it while other nodes are left
  while sleep $((60 + SLURM_NODEID)) && kill -0 $$; do
    nodes=$(squeue --noheader --jobs "$self" --format %N) && [ -n "$nodes" ] || continue
    scontrol show hostnames "$nodes" | grep -qx "$first" || scontrol requeue "$self"
  done
}

lighthouse() { # started again if it is killed
  trap '' TERM # the groups need it to leave
  until everstep lighthouse --bind 0.0.0.0 --port "$port" --job "$SLURM_JOB_ID" --state-dir "$folder/lighthouse-${SLURM_RESTART_COUNT:-0}"; do
    if [ $? -eq 90 ]; then
      echo "The lighthouse cannot start. If port $port is in use, change the line port=... of your train.sbatch."
      scancel "$self"
    fi
    sleep 1
  done
}

mkdir -p "$folder" && rm -f "$folder/unfinished"
[ -s "$EVERSTEP_TOKEN_FILE" ] || (umask 077 && head -c 32 /dev/urandom | base64 >"$EVERSTEP_TOKEN_FILE")
echo "everstep status --lighthouse $EVERSTEP_LIGHTHOUSE --job $SLURM_JOB_ID --token-file $(printf %q "$EVERSTEP_TOKEN_FILE")"

set -m # the lighthouse gets a process group, to be ended with it
lighthouse &
trap "kill -KILL -- -$!" EXIT
trap exit TERM # scancel: end when srun has, and do not queue again

export -f train on_each_node requeue_without_first_node
srun --ntasks-per-node=1 --no-kill --kill-on-bad-exit=0 --wait=0 --cpus-per-task="${SLURM_CPUS_PER_TASK:-1}" \
  bash -c 'on_each_node "$@"' bash "$@"
code=$?
[ -e "$folder/unfinished" ] && scontrol requeue "$self"
exit $code
