#!/bin/bash
# For a script with es.MemoryCheckpointer(..., directory=...), or with checkpoints of its own:
#
#     sbatch --nodes=5 --time=8:00:00 in_memory.sbatch [OPTIONS OF everstep run] my.py --args
#
# Submit it from a directory that all nodes share. The job is requeued at its time limit, on
# preemption, when its storage fails, and when it has lost more nodes than it can do without.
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
# The job has this many seconds to finish its step and write twice. Slurm may send the signal a minute early.
#SBATCH --signal=USR1@720

# Keep this a little below the seconds of --signal.
export STOP_SECONDS=${STOP_SECONDS:-710}
# This many of the nodes are spares.
export SPARES=${SPARES:-$((SLURM_JOB_NUM_NODES > 1))}
# A script with resizable=True can train on as few nodes as this. Without it, all but the spares train.
export MIN_NODES
# The nodes wait this long for each other. Slurm cannot add a node, so a longer wait gains nothing.
export WAIT_SECONDS=${WAIT_SECONDS:-180}
# The job stops restarting after this many runs in a row have lost too many nodes.
export LOSSES_MAX=${LOSSES_MAX:-10}
# It also stops after this many runs in a row have had a directory, and stored no new checkpoint there.
export UNSAVED_RUNS_MAX=${UNSAVED_RUNS_MAX:-3}

refuse() { echo "$1"; exit 2; }
[ $# -gt 0 ] || refuse "Pass your script after in_memory.sbatch."
[[ $SPARES =~ ^(0|[1-9][0-9]*)$ ]] || refuse "Set SPARES to a number."
[[ $UNSAVED_RUNS_MAX =~ ^[1-9][0-9]*$ ]] || refuse "Set UNSAVED_RUNS_MAX to a number above 0."
export max_nodes=$((SLURM_JOB_NUM_NODES - SPARES))
if [ -z "$MIN_NODES" ]; then
  ((max_nodes > 0)) || refuse "Set SPARES to a number below --nodes."
  MIN_NODES=$max_nodes
fi
if ! [[ $MIN_NODES =~ ^[1-9][0-9]*$ ]] || ((MIN_NODES > SLURM_JOB_NUM_NODES)); then
  refuse "Set MIN_NODES to a number from 1 to --nodes."
fi
# A small allocation has fewer spares.
((max_nodes >= MIN_NODES)) || max_nodes=$MIN_NODES

export folder=$PWD/everstep-$SLURM_JOB_ID
export stored_steps=$folder/stored-steps/${SLURM_RESTART_COUNT:-0}
# The node that runs this script also runs the lighthouse. Jobs that share it need different ports.
export first=$SLURMD_NODENAME port=$((20000 + SLURM_JOB_ID % 10000))
# The last task of a job array has the id of the whole array.
export self=$SLURM_JOB_ID
[ "$self" != "$SLURM_ARRAY_JOB_ID" ] || self+=_$SLURM_ARRAY_TASK_ID
export EVERSTEP_JOB_ID=$SLURM_JOB_ID EVERSTEP_TOKEN_FILE=$folder/token
unset EVERSTEP_LIGHTHOUSE
# A spare or a later job finds what torch.compile has compiled before. That is code, so nobody else may write to it.
if [ -z "$TORCHINDUCTOR_CACHE_DIR" ]; then
  cache=$PWD/compile-cache-$UID
  (umask 077 && mkdir -p "$cache") && [ -O "$cache" ] && export TORCHINDUCTOR_CACHE_DIR=$cache
fi

on_each_node() {
  local triton_cache
  # Unlike a second SIGTERM, a second SIGUSR1 does not kill workers that are saving.
  trap 'kill -USR1 $agent 2>/dev/null; touch "$folder/signalled"' USR1 TERM
  # Triton's cache stays on the node, since simultaneous compilations can crash on NFS.
  if [ -z "$TRITON_CACHE_DIR" ] && triton_cache=$(mktemp --directory --tmpdir everstep-triton.XXXXXX); then
    export TRITON_CACHE_DIR=$triton_cache
  fi
  everstep run --nnodes "$MIN_NODES:$max_nodes" --nproc-per-node "${SLURM_GPUS_ON_NODE:-1}" \
    --rdzv-backend c10d --rdzv-endpoint "$first:$port" --rdzv-conf "join_timeout=$WAIT_SECONDS" \
    --stored-steps-file "$stored_steps" \
    --max-restarts 10 --restart-on-hang --term-timeout "$STOP_SECONDS" "$@" &
  agent=$!
  if ((SLURM_NODEID < 4)); then watch_first_node &>/dev/null & fi
  # A signal ends `wait`, too.
  while kill -0 $agent 2>/dev/null; do wait $agent; done
  wait $agent
  code=$?
  echo $code >"$folder/ended/$SLURMD_NODENAME"
  [ -z "$triton_cache" ] || rm -rf "$triton_cache"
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
  if grep -rqx 0 "$folder/ended" || has_given_up || ! requeue; then scancel "$self"; fi
}

is_first_node_lost() {
  nodes=$(squeue --noheader --states RUNNING --jobs "$self" --format %N) && [ -n "$nodes" ] &&
    nodes=$(scontrol show hostnames "$nodes") && ! grep -qxF "$first" <<<"$nodes"
}

# Each run that has a directory leaves a file, which lists the steps that it has stored.
has_given_up() {
  local runs
  runs=$(ls -v "$folder/stored-steps" | tail -n "$UNSAVED_RUNS_MAX")
  (($(wc -w <<<"$runs") == UNSAVED_RUNS_MAX)) || return
  (cd "$folder/stored-steps" && steps=$(cat $runs) && [ -z "$steps" ] && rm $runs) || return
  echo "The job gives up: $UNSAVED_RUNS_MAX runs in a row have stored no new checkpoint. Check the storage, and that" \
    "the time limit, --signal and STOP_SECONDS leave time for a step and a write."
}

requeue() {
  # Slurm would also requeue a job that scancel has just ended.
  case $(squeue --noheader --jobs "$self" --format "%T %r") in RUNNING* | *TimeLimit) ;; *) return 1 ;; esac
  if [ -e "$folder/signalled" ]; then : >"$folder/losses"; else echo >>"$folder/losses"; fi
  if (($(wc -l <"$folder/losses") >= LOSSES_MAX)); then
    echo "The job is not requeued: $LOSSES_MAX runs in a row have lost nodes. Submit it with --exclude, or with more SPARES."
    return 1
  fi
  scontrol requeue "$self"
}

# The folder holds the token, so nobody else may open it.
rm -rf "$folder/ended" "$folder/signalled"
(umask 077 && mkdir -p "$folder/ended" "$folder/stored-steps") || exit 90
# The last run could not tell if it was preempted, or killed during its write.
has_given_up && exit 1
[ -s "$EVERSTEP_TOKEN_FILE" ] || (umask 077 && head -c 32 /dev/urandom | base64 >"$EVERSTEP_TOKEN_FILE")
echo "everstep status --lighthouse $first:$port --job $EVERSTEP_JOB_ID --token-file $(printf %q "$EVERSTEP_TOKEN_FILE")"

is_terminated= is_requeued= is_over=
# SIGTERM comes from scancel, from a preemption, after which Slurm itself requeues the job, or from
# the time limit. That requeue cannot wait for the write: Slurm may kill this script first, and it
# would ignore a scancel in the meantime.
on_sigterm() {
  [ -z "$is_terminated" ] || return
  is_terminated=1
  [ "$(squeue --noheader --jobs "$self" --format %r)" = TimeLimit ] || return
  echo "The time limit has come before the job has stopped. Give it more time with --signal and STOP_SECONDS."
  touch "$folder/signalled"
  requeue && is_requeued=1
}
trap on_sigterm TERM

export -f on_each_node watch_first_node is_first_node_lost has_given_up requeue
srun --ntasks-per-node=1 --no-kill --kill-on-bad-exit=0 --wait=0 --cpus-per-task="${SLURM_CPUS_PER_TASK:-1}" \
  bash -c 'on_each_node "$@"' bash "$@" &
until wait; do :; done

# The exit code of srun also counts nodes that a spare has replaced, so take the first node's.
code=$(cat "$folder/ended/$first" 2>/dev/null || echo 137)
# A node is lost if it has no exit code, has left (92), or was killed (128 and above).
remaining=$(cat "$folder"/ended/* 2>/dev/null | awk '$1 != 92 && $1 < 128' | wc -l)
case $code in
  0 | 2 | 90 | 93) is_over=1 ;;
  92 | ???) ;;
  # The storage has not answered, so the job had a directory.
  96) : >>"$stored_steps" ;;
  *) ((remaining < MIN_NODES)) || is_over=1 ;;
esac
if [ -n "$is_requeued" ] && [ -n "$is_over" ]; then
  scancel "$self"
elif [ -z "$is_terminated$is_over" ]; then
  has_given_up || requeue
fi
exit "$code"
