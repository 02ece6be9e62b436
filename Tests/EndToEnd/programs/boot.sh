#!/usr/bin/env bash
# boot.sh IMAGE FOLDER NAME COMMAND...: the first process of a container. support/containers.py starts it in new namespaces.
# The root is an overlay of IMAGE whose changes go to FOLDER. Nothing of the host stays mounted.
set -euo pipefail
image="$1" folder="$2" name="$3"
shift 3
[ "$$" = 1 ] || { echo "this script must be the first process of new namespaces" >&2; exit 1; }

cd "$folder"
mkdir -p changes work root docker
mount -t overlay overlay -o "lowerdir=$image,upperdir=changes,workdir=work" root
cd root
echo "$name" >etc/hostname
echo "127.0.0.1 localhost $name" >etc/hosts
# Docker's own overlays cannot be stored in an overlay.
mkdir -p var/lib/docker
mount --bind ../docker var/lib/docker

# Of the kernel's settings, only those of the container's own network are writable.
mount -t proc proc proc
mount --bind proc/sys proc/sys
mount --bind proc/sys/net proc/sys/net
mount -o remount,bind,ro proc/sys
for path in proc/sysrq-trigger proc/irq proc/bus proc/fs; do
    if [ -e "$path" ]; then mount --bind -o ro "$path" "$path"; fi
done
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup

mount -t tmpfs -o mode=755 tmpfs dev
for device in null:1:3 zero:1:5 full:1:7 random:1:8 urandom:1:9 tty:5:0; do
    IFS=: read -r file major minor <<<"$device"
    mknod -m 666 "dev/$file" c "$major" "$minor"
done
mkdir dev/pts
mount -t devpts -o newinstance,ptmxmode=666,gid=5 devpts dev/pts
ln -s pts/ptmx dev/ptmx

pivot_root . mnt
cd /
umount --lazy /mnt
# The sandboxes of services need shared mounts. These have no peers on the host.
mount --make-rshared /
exec "$@"
