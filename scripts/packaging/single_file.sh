# shellcheck shell=sh disable=SC2154,SC2115
# What the single file does, which scripts/release makes of this script and an archive: it unpacks the
# archive at its first start, and runs pxd from there.

check_glibc() {
  [ "$min_glibc" ] || return 0
  libc=$(getconf GNU_LIBC_VERSION 2>/dev/null) || return 0 # check_platform explains that.
  [ "${libc#glibc 2.}" -ge "${min_glibc#2.}" ] ||
    refuse "this file needs glibc $min_glibc or later, and this is $libc; its container image brings a newer one"
}

# Unpack into the directory $cache. Run this in a shell of its own.
unpack() {
  case $(uname -sm) in
  "$platform"*) check_glibc && check_platform ;;
  *) refuse "this file is for $platform, and this is $(uname -sm)" ;;
  esac
  umask 022
  mkdir -p "$cache"
  cache=$(cd "$cache" && pwd -P)
  echo "==> unpacking pxd into $cache, once" >&2
  new=$cache/new.$$
  trap 'rm -rf "$new"' EXIT
  trap 'exit 130' HUP INT TERM
  mkdir "$new"
  before=$(grep -anm 1 '^# The archive follows' "$0")
  tail -n "+$((${before%%:*} + 1))" "$0" | tar -xzo -C "$new" -f -
  mv "$new" "$cache/$release"
  # If another first start was faster, mv has put it in there.
  rm -rf "$cache/$release/${new##*/}"

  # A node of an older release may still run, and start processes from there.
  used=$({ ls -l /proc/[0-9]*/exe /proc/[0-9]*/cwd; ps -A -o command=; } 2>/dev/null) || true
  for old in "$cache"/*; do
    case $used in
    *"$old"*) ;;
    *)
      [ "$old" = "$cache/$release" ] || rm -rf "$old" 2>/dev/null ||
        echo "==> could not delete $old" >&2
      ;;
    esac
  done
}

main() {
  case $0 in
  /*) PXD_FILE=$0 ;;
  *) PXD_FILE=$PWD/$0 ;;
  esac
  export PXD_FILE
  # A service's own user has no home: it uses what root has unpacked.
  cache=/var/cache/pxd
  if ! [ -d "$cache/$release" ] && [ "$(id -u)" != 0 ]; then
    cache=${XDG_CACHE_HOME:-${HOME:?is not set; if root runs pxd once, all users can}/.cache}/pxd
  fi
  if ! [ -d "$cache/$release" ]; then (unpack); fi
  exec "$cache/$release/bin/pxd" "$@"
}

set -eu
main "$@"
exit
# The archive follows.
