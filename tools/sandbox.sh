#!/bin/sh
# Runs code that may be faulty as root, without letting it change this machine: sandbox.sh COPY COMMAND...
# The folder COPY takes the place of the work tree, so that the editable installation imports it too. Changes to all
# other files are thrown away. The command sees no network, process, cgroup or disk of the machine, except loop devices.
set -eu
tree=$(cd "$(dirname "$0")/.." && pwd)
if [ "$1" != --inside ]; then
    exec unshare --mount --net --pid --ipc --uts --fork --kill-child "$0" --inside "$@"
fi
copy=$2 new=/mnt/root
shift 2
rm -rf "$copy.tmp"
mkdir -p -m 1777 "$copy.tmp" "$copy/.venv"
mount -t tmpfs none /mnt
mkdir /mnt/upper /mnt/work $new
mount -t overlay -o lowerdir=/,upperdir=/mnt/upper,workdir=/mnt/work none $new
mkdir -p "$new$tree"
mount --bind "$copy.tmp" $new/tmp
mount --bind "$copy" "$new$tree"
mount --bind -o ro "$tree/.venv" "$new$tree/.venv"
mount -t tmpfs -o mode=755 none $new/run
mount -t sysfs -o ro none $new/sys
mount -t proc none $new/proc
for path in sysrq-trigger sys/kernel sys/vm sys/fs; do
    [ ! -e $new/proc/$path ] || mount --bind -o ro $new/proc/$path $new/proc/$path
done
mount -t tmpfs -o mode=755 none $new/dev
(cd /dev && cp -a null zero full random urandom tty fuse fd stdin stdout stderr loop-control $new/dev)
for number in $(seq 0 63); do mknod -m 600 $new/dev/loop$number b 7 "$number"; done
mkdir -m 1777 $new/dev/pts $new/dev/shm
mount -t devpts -o newinstance,ptmxmode=666 none $new/dev/pts
ln -s pts/ptmx $new/dev/ptmx
ip link set lo up
cd $new
pivot_root . mnt
umount -l /mnt
cd "$tree"
setpriv --bounding-set -sys_boot,-sys_time,-sys_module,-sys_rawio "$@" # not exec: process 1 has to collect orphans
