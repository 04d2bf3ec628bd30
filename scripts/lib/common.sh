# shellcheck shell=bash
# What the scripts here share. The comment at the top of each is its --help.
set -euo pipefail
script=$(cd "$(dirname "$0")" && pwd)/${0##*/}
root=${script%/*/*}

asks_for_help() {
  local argument
  for argument in "$@"; do
    case $argument in
    -h | --help) return 0 ;;
    --) break ;;
    esac
  done
  return 1
}

usage() {
  sed -n '1d; /^#/!q; s/^# \{0,1\}//p' "$script"
}

exit_on_help() {
  if asks_for_help "$@"; then
    usage
    exit 0
  fi
}

# run_module EXTRA MODULE ARGUMENT...: set up .venv with that extra, or "", and run the module in it.
run_module() {
  local extra=$1 module=$2 python=$root/.venv/bin/python
  shift 2
  if ! asks_for_help "$@"; then
    "$root/scripts/setup" ${extra:+"$extra"}
    exec "$python" -m "$module" "$@"
  fi
  if grep -q "extras=${extra:+.*$extra}" "$root/.venv/.pxd-installed" 2>/dev/null; then
    exec "$python" -m "$module" --help
  fi
  usage
  echo "After \`scripts/setup${extra:+ $extra}\`, --help lists all options."
  exit
}
