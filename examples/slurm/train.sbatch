#!/bin/bash
# For a native loop or a trainer: sbatch --nodes=4 --time=8:00:00 train.sbatch my.py --args
#SBATCH --job-name=everstep
#SBATCH --nodes=2-4
#SBATCH --gpus-per-node=8
#SBATCH --cpus-per-task=64
#SBATCH --time=24:00:00
#SBATCH --output=%x-%j.log
# The job outlives its nodes. Two minutes before its time is over it saves, is requeued, and appends to its log.
#SBATCH --no-kill
#SBATCH --signal=TERM@120
#SBATCH --requeue
#SBATCH --open-mode=append

export folder=$PWD/everstep-$SLURM_JOB_ID # on a file system that all nodes share
nodes=$(scontrol show hostnames "$SLURM_JOB_NODELIST")
export first=${nodes%%$'\n'*} # it begins the job, and any other node may take over
export batch_host=$SLURMD_NODENAME # it runs this script
export port=$((20000 + SLURM_JOB_ID % 10000)) # jobs that share a node need different ones
export self=$SLURM_JOB_ID # for Slurm's commands. The last task of a job array has the id of the whole array:
[ "$self" != "$SLURM_ARRAY_JOB_ID" ] || self+=_$SLURM_ARRAY_TASK_ID
export PET_RDZV_BACKEND=c10d PET_RDZV_ENDPOINT=$first:$port EVERSTEP_DISCOVERY_DIR=$folder EVERSTEP_TOKEN_FILE=$folder/token
export EVERSTEP_JOB_ID=$SLURM_JOB_ID${SLURM_RESTART_COUNT:+-$SLURM_RESTART_COUNT} # a requeued job waits for no former node
unset EVERSTEP_LIGHTHOUSE
# A spare or a later job finds what torch.compile has compiled before. That is code, so nobody else may write to it.
if [ -z "$TORCHINDUCTOR_CACHE_DIR" ]; then
  cache=$PWD/compile-cache-$UID
  (umask 077 && mkdir -p "$cache") && [ -O "$cache" ] && export TORCHINDUCTOR_CACHE_DIR=$cache
fi

[ $# -gt 0 ] || set -- examples/train.py --epochs 1000 --checkpoints "$folder/checkpoints"

train() { # more options and the script; each node is a replica group, with a worker for each GPU
  nodes=$SLURM_STEP_NUM_NODES
  # The job expects all nodes, but a bad one must not keep the majority from starting.
  [ "$nodes" = 1 ] || export NUM_REPLICA_GROUPS=$nodes
  exec everstep run --replica-groups auto --nnodes "$((nodes / 2 + 1)):$nodes" --nproc-per-node "${SLURM_GPUS_ON_NODE:-1}" \
    --term-timeout 110 --tee 3 --log-dir "$folder/$SLURMD_NODENAME" "$@"
}

on_each_node() { # train, and again if `everstep run` is killed or fails, up to five times
  trap 'touch "$folder/unfinished"; kill -USR1 $agent 2>/dev/null' TERM # it is to leave; a second SIGTERM would mean at once
  [ "$SLURMD_NODENAME" != "$first" ] || check_port
  log_to_file
  watch_nodes &>/dev/null &
  disown
  local triton_cache # it stays on the node, since simultaneous compilations can crash on NFS
  if [ -z "$TRITON_CACHE_DIR" ] && triton_cache=$(mktemp --directory --tmpdir everstep-triton.XXXXXX); then
    export TRITON_CACHE_DIR=$triton_cache
  fi
  failures=$earlier_failures
  while true; do
    train "$@" &
    agent=$!
    while kill -0 $agent 2>/dev/null; do wait $agent; done # a signal ends `wait`, too
    wait $agent
    code=$?
    case $code in 0 | 2 | 90 | 92 | 93) break ;; esac # see docs/reference/command-line.md
    [ -e "$folder/unfinished" ] && break
    [ $code = 91 ] && grep -rqvx dead "$folder/ended" && break # the job has ended without this node
    ((++failures < 5)) || break # the job gets nowhere
    sleep 5
  done
  [ "$failures" = "$earlier_failures" ] || echo "$failures" >"$folder/failures"
  echo $code >"$folder/ended/$SLURMD_NODENAME"
  [ -z "$triton_cache" ] || rm -rf "$triton_cache"
  end_without_batch_host
  exec &>/dev/null
  timeout 10 tail --pid=$copier --sleep-interval=0.2 -f /dev/null # wait for the last lines
  exit $code
}

check_port() {
  (: <"/dev/tcp/127.0.0.1/$port") 2>/dev/null || return 0
  echo "The lighthouse cannot start: port $port is in use. Change the line port=... of your train.sbatch."
  scancel "$self"
  exit 90
}

log_to_file() { # srun only gets a copy: it dies with the batch host, and a write to it then blocks
  log=$folder/$SLURMD_NODENAME.log
  touch "$log"
  start=$(($(stat --format=%s "$log") + 1))
  exec 3>&1 &> >(trap '' TERM && exec cat >>"$log")
  writer=$!
  ( # srun would mix lines of over 1,000 bytes with those of other nodes.
    trap '' TERM
    tail --bytes=+$start --pid=$writer --sleep-interval=0.2 -f "$log" | LC_ALL=C sed -uE "s/.{900}/&\n/g; s/^/$SLURMD_NODENAME /mg"
  ) >&3 2>&3 &
  copier=$!
}

watch_nodes() { # note the dead ones, and queue the job again if too few are left to elect a lighthouse
  trap '' TERM
  while sleep $((60 + SLURM_NODEID ** 2)) && kill -0 $$; do
    nodes=$(squeue --noheader --jobs "$self" --format %N) && [ -n "$nodes" ] || continue
    nodes=$(scontrol show hostnames "$nodes") || continue
    dead=$(scontrol show hostnames "$SLURM_STEP_NODELIST" | grep -vxF "$nodes") || continue
    for node in $dead; do echo dead >"$folder/ended/$node"; done
    running=$(grep -vxFf <(ls "$folder/ended") <<<"$nodes")
    # This node is asked first, which spares the others while all is well.
    if nobody_leads "$SLURMD_NODENAME" && nobody_leads $running; then times=$((times + 1)); else times=0; fi
    [ $times -lt 2 ] || scontrol requeue "$self" # once may be an election
  done
}

nobody_leads() { # each of these nodes answers that it has no lighthouse; silence proves nothing
  printf '%s\n' "$@" | xargs --max-procs=100 -I{} timeout 20 bash -c \
    'exec <>"/dev/tcp/$0/$port" && printf "GET /healthz HTTP/1.0\r\nHost: localhost\r\n\r\n" >&0 && grep -qi ^Everstep-Nobody-Leads:' {}
}

end_without_batch_host() { # if that is dead, Slurm would keep the other nodes until the time is over
  SECONDS=0
  until [ "$(ls "$folder/ended" | wc -l)" -ge "$SLURM_STEP_NUM_NODES" ]; do
    [ $SECONDS -lt 900 ] || return # the others train on
    sleep 1
  done
  grep -qsx dead "$folder/ended/$batch_host" && mkdir "$folder/ended/.once" 2>/dev/null || return
  [ "$(squeue --noheader --jobs "$self" --format %T)" = RUNNING ] || return # it was cancelled or requeued already
  if is_unfinished; then scontrol requeue "$self"; else scancel "$self"; fi
}

is_unfinished() { # the job was signalled, or all live nodes have left with 92, as when a needed node stays away
  [ -e "$folder/unfinished" ] || { grep -rqx 92 "$folder/ended" && ! grep -rqvxE 'dead|92' "$folder/ended"; }
}

# A requeue does not reset the count of failures, unless the job has had none since the last one.
export earlier_failures=$(cat "$folder/failures" 2>/dev/null || echo 0)
rm -rf "$folder/unfinished" "$folder/ended" "$folder/failures" && mkdir -p "$folder/ended"
[ -n "$SLURM_RESTART_COUNT" ] || rm -f everstep-saves-"$SLURM_JOB_ID"-* # an earlier training in this allocation
[ -s "$EVERSTEP_TOKEN_FILE" ] || (umask 077 && head -c 32 /dev/urandom | base64 >"$EVERSTEP_TOKEN_FILE")
addresses=$(head -5 <<<"$nodes" | sed "s/$/:$port/" | paste -sd,) # each leads to the lighthouse
echo "everstep status --lighthouse $addresses --job $EVERSTEP_JOB_ID --token-file $(printf %q "$EVERSTEP_TOKEN_FILE")"

on_sigterm() { # never queue again after scancel. At the time limit do it now, since Slurm may kill a slow save
  [ -z "$is_terminated" ] || return
  is_terminated=1
  [ "$(squeue --noheader --jobs "$self" --format %r)" = TimeLimit ] || return
  echo >>"$folder/overruns"
  if (($(wc -l <"$folder/overruns") < 3)); then scontrol requeue "$self"; return; fi
  echo "The job is not requeued: three runs in a row have not stopped before their time limit. Raise --signal and --term-timeout."
}
is_terminated=
trap on_sigterm TERM
trap : INT # in an interactive allocation, srun handles Ctrl-C

export -f train on_each_node check_port log_to_file watch_nodes nobody_leads end_without_batch_host is_unfinished
srun --ntasks-per-node=1 --no-kill --kill-on-bad-exit=0 --wait=0 --cpus-per-task="${SLURM_CPUS_PER_TASK:-1}" \
  bash -c 'on_each_node "$@"' bash "$@" <&0 &
srun=$!
while kill -0 $srun 2>/dev/null; do wait $srun; done
wait $srun
code=$?
[ -n "$is_terminated" ] || rm -f "$folder/overruns"
[ -z "$is_terminated" ] && is_unfinished && scontrol requeue "$self"
exit $code
