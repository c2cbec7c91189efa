#!/bin/bash
# For a script with es.MemoryCheckpointer(..., directory=...), or with checkpoints of its own:
#
#     sbatch --nodes=5 --time=8:00:00 in_memory.sbatch [OPTIONS OF everstep run] my.py --args
#
# Submit it from a directory that all nodes share. The job is requeued at its time limit, on
# preemption, and when it has lost more nodes than it has spares.
#SBATCH --job-name=everstep
#SBATCH --nodes=5
#SBATCH --gpus-per-node=8
#SBATCH --cpus-per-task=64
#SBATCH --time=24:00:00
#SBATCH --output=%x-%j.log
#SBATCH --open-mode=append
#SBATCH --no-kill
#SBATCH --requeue
# Take all of a node's memory. A default per CPU may leave no room for the checkpoints.
#SBATCH --mem=0
# The job has this many seconds to finish its step and write. Slurm may send the signal a minute early.
#SBATCH --signal=USR1@300

# Keep this a little below the seconds of --signal.
export STOP_SECONDS=${STOP_SECONDS:-290}
# This many of the nodes are spares.
export SPARES=${SPARES:-$((SLURM_JOB_NUM_NODES > 1))}
# The nodes wait this long for each other. Slurm cannot add a node, so a longer wait gains nothing.
export WAIT_SECONDS=${WAIT_SECONDS:-180}
# The job stops restarting after this many runs in a row have lost too many nodes.
export LOSSES_MAX=${LOSSES_MAX:-10}

if [ $# = 0 ] || ! [[ $SPARES =~ ^[0-9]+$ ]] || ((SPARES >= SLURM_JOB_NUM_NODES)); then
  echo "Pass your script after in_memory.sbatch, and set SPARES to a number below --nodes."
  exit 2
fi

export folder=$PWD/everstep-$SLURM_JOB_ID
# The node that runs this script also runs the lighthouse. Jobs that share it need different ports.
export first=$SLURMD_NODENAME port=$((20000 + SLURM_JOB_ID % 10000))
# The last task of a job array has the id of the whole array.
export self=$SLURM_JOB_ID
[ "$self" != "$SLURM_ARRAY_JOB_ID" ] || self+=_$SLURM_ARRAY_TASK_ID
export EVERSTEP_JOB_ID=$SLURM_JOB_ID EVERSTEP_TOKEN_FILE=$folder/token
unset EVERSTEP_LIGHTHOUSE
# A spare or a requeued job finds what torch.compile has compiled on the other nodes.
export TORCHINDUCTOR_CACHE_DIR=${TORCHINDUCTOR_CACHE_DIR:-$folder/compile-cache}

on_each_node() {
  # Unlike a second SIGTERM, a second SIGUSR1 does not kill workers that are saving.
  trap 'kill -USR1 $agent 2>/dev/null; touch "$folder/signalled"' USR1 TERM
  everstep run --nnodes $((SLURM_STEP_NUM_NODES - SPARES)) --nproc-per-node "${SLURM_GPUS_ON_NODE:-1}" \
    --rdzv-backend c10d --rdzv-endpoint "$first:$port" --rdzv-conf "join_timeout=$WAIT_SECONDS" \
    --max-restarts 10 --restart-on-hang --term-timeout "$STOP_SECONDS" "$@" &
  agent=$!
  if ((SLURM_NODEID < 4)); then watch_first_node &>/dev/null & fi
  # A signal ends `wait`, too.
  while kill -0 $agent 2>/dev/null; do wait $agent; done
  wait $agent
  code=$?
  echo $code >"$folder/ended/$SLURMD_NODENAME"
  until wait; do :; done
  exit $code
}

# If this script dies with the first node, Slurm keeps the job until its time limit. So stop it, and requeue it.
watch_first_node() {
  trap '' USR1 TERM
  until is_first_node_lost; do
    for ((second = 0; second <= WAIT_SECONDS / 3; second++)); do
      [ -e "$folder/ended/$first" ] && return
      sleep 1
    done
  done
  mkdir "$folder/ended/.once" || return
  scancel --signal=USR1 "$self"
  SECONDS=0
  until (($(ls "$folder/ended" | wc -l) >= $(wc -l <<<"$nodes") || SECONDS > STOP_SECONDS)); do sleep 1; done
  rm -f "$folder/signalled"
  if grep -rqx 0 "$folder/ended" || ! requeue; then scancel "$self"; fi
}

is_first_node_lost() {
  nodes=$(squeue --noheader --states RUNNING --jobs "$self" --format %N) && [ -n "$nodes" ] &&
    nodes=$(scontrol show hostnames "$nodes") && ! grep -qxF "$first" <<<"$nodes"
}

requeue() {
  if [ -e "$folder/signalled" ]; then : >"$folder/losses"; else echo >>"$folder/losses"; fi
  if (($(wc -l <"$folder/losses") >= LOSSES_MAX)); then
    echo "The job is not requeued: $LOSSES_MAX runs in a row have lost nodes. Submit it with --exclude, or with more SPARES."
    return 1
  fi
  scontrol requeue "$self"
}

# The folder holds the token and compiled code, so nobody else may open it.
rm -rf "$folder/ended" "$folder/signalled"
(umask 077 && mkdir -p "$folder/ended") || exit 90
[ -s "$EVERSTEP_TOKEN_FILE" ] || (umask 077 && head -c 32 /dev/urandom | base64 >"$EVERSTEP_TOKEN_FILE")
echo "everstep status --lighthouse $first:$port --job $EVERSTEP_JOB_ID --token-file $(printf %q "$EVERSTEP_TOKEN_FILE")"

# After scancel or a preemption, exit when srun has. Slurm itself requeues a preempted job.
trap 'exit 92' TERM

export -f on_each_node watch_first_node is_first_node_lost requeue
srun --ntasks-per-node=1 --no-kill --kill-on-bad-exit=0 --wait=0 --cpus-per-task="${SLURM_CPUS_PER_TASK:-1}" \
  bash -c 'on_each_node "$@"' bash "$@"

# The exit code of srun also counts nodes that a spare has replaced, so take the first node's.
code=$(cat "$folder/ended/$first" 2>/dev/null || echo 137)
# A node is lost if it has no exit code, has left (92), or was killed (128 and above).
remaining=$(cat "$folder"/ended/* 2>/dev/null | awk '$1 != 92 && $1 < 128' | wc -l)
case $code in
  0 | 2 | 90 | 93) ;;
  92 | ???) requeue ;;
  *) ((remaining >= SLURM_JOB_NUM_NODES - SPARES)) || requeue ;;
esac
exit "$code"
