# shellcheck shell=sh disable=SC2154,SC2115,SC3013,SC3067
# What the single file does, which scripts/release makes of this script and an archive: it unpacks the
# archive at its first start, and runs pxd from there.

check_glibc() {
  [ "$min_glibc" ] || return 0
  libc=$(getconf GNU_LIBC_VERSION 2>/dev/null) || return 0 # check_platform explains that.
  [ "${libc#glibc 2.}" -ge "${min_glibc#2.}" ] ||
    refuse "this file needs glibc $min_glibc or later, and this is $libc; its container image brings a newer one"
}

print_archive() {
  before=$(grep -anm 1 '^# The archive follows' "$0") || return 0
  tail -n "+$((${before%%:*} + 1))" "$0"
}

# Unpack into the directory $releases. Run this in a shell of its own.
unpack() {
  case $(uname -sm) in
  "$platform"*) check_glibc && check_platform ;;
  *) refuse "this file is for $platform, and this is $(uname -sm)" ;;
  esac
  [ "$(print_archive | cksum | tr ' ' -)" = "${release#*-}" ] || damaged
  umask 022
  echo "==> unpacking pxd into $releases, once" >&2
  # With the host's name, because machines may share a home directory.
  unfinished=$releases/pxd-unpacking-$(uname -n)
  for killed in "$unfinished".*; do
    case ${killed#"$unfinished".} in '' | *[!0-9]*) continue ;; esac
    [ "${killed##*.}" != $$ ] && kill -0 "${killed##*.}" 2>/dev/null || rm -rf "$killed"
  done
  new=$unfinished.$$
  trap 'rm -rf "$new"' EXIT
  trap 'exit 130' HUP INT TERM
  if ! mkdir -p "$new" || ! print_archive | tar -xzo -C "$new" -f -; then
    refuse "it cannot unpack itself; make $releases writable, with 2 GB free"
  fi
  mv "$new" "$releases/$release"
  # If another first start was faster, mv has put it in there.
  rm -rf "$releases/$release/${new##*/}"
}

# Delete the releases in the directory $1 that were unpacked before this one. That directory may hold
# anything else, too. installed_files.py recognizes a release by the same rule.
delete_old_releases() {
  for old in "$1"/[0-9]*-*-*; do
    if [ "$old" -ef "$releases/$release" ] || [ "$old/bin" -nt "$releases/$release/bin" ]; then continue; fi
    if [ -L "$old" ] || ! [ -O "$old" ]; then continue; fi
    echo "${old##*/}" | grep -Eqx '[^-]*-[0-9]+-[0-9]+' || continue
    grep -qs ' -m pxd ' "$old/bin/pxd" || continue
    # On a network disk, other machines may be running it.
    case $(stat -f -c %T "$old" 2>/dev/null) in nfs* | smb* | cifs | afs | ceph | gpfs | lustre) continue ;; esac
    # Its node may still run, and start processes from there. Then a later command deletes it.
    used=$({ ls -l /proc/[0-9]*/exe /proc/[0-9]*/cwd || true; ps -A -o command=; } 2>/dev/null) || true
    case $used in
    *"$old"* | *"$(cd "$1" && pwd -P)/${old##*/}"*) ;;
    # Renamed first, so that an interruption leaves nothing that looks like a release.
    *) trash=$1/pxd-unpacking-$(uname -n).$$ && mv "$old" "$trash" && rm -rf "$trash" ;;
    esac
  done
}

main() {
  trap - EXIT
  case $0 in
  /*) PXD_FILE=$0 ;;
  *) PXD_FILE=$PWD/$0 ;;
  esac
  export PXD_FILE
  # A service's own user has no home: it uses what root has unpacked.
  releases=/var/lib/pxd-releases
  users_releases=${XDG_STATE_HOME:-${HOME:-}/.local/state}/pxd-releases
  # Earlier files unpacked into a cache, which people and systems clean.
  cache=/var/cache/pxd
  if [ "$(id -u)" != 0 ]; then
    cache=${XDG_CACHE_HOME:-${HOME:-}/.cache}/pxd
    if ! [ -d "$releases/$release" ]; then
      : "${XDG_STATE_HOME:-${HOME:?is not set; if root runs pxd once, all users can}}"
      releases=$users_releases
    fi
  fi
  if ! [ -d "$releases/$release" ]; then (unpack); fi
  for place in "$releases" "$users_releases" "$cache"; do
    delete_old_releases "$place" || true # pxd runs even if that fails.
  done
  exec "$releases/$release/bin/pxd" "$@"
}

set -eu
main "$@"
exit
# The archive follows.
