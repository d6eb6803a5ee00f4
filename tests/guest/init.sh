#!/bin/busybox sh
# The first process of a guest. It mounts the host's files under a RAM disk, and starts systemd with
# one service, the command. KERNEL and OUT come from the kernel's command line; see boot.sh.
set -e
/bin/busybox --install -s /bin
mkdir -p /proc /host /ram /new
mount -t proc proc /proc
for module in $(find /modules -type f | sort); do insmod "$module"; done

share() { # TAG HOST_FOLDER FOLDER ro|rw CACHE
    if grep -q hostfs /proc/filesystems; then
        mount -t hostfs -o "$4,$2" none "$3"
    else
        mount -t 9p -o "$4,cache=$5,trans=virtio,version=9p2000.L,msize=262144" "$1" "$3"
    fi
}

share root / /host ro loose
mount -t tmpfs ram /ram
mkdir /ram/files /ram/work
mount -t overlay -o lowerdir=/host,upperdir=/ram/files,workdir=/ram/work overlay /new
cd /new
mount -t devtmpfs dev dev
mkdir -p dev/net
rm -f dev/net/tun
mknod -m 666 dev/net/tun c 10 200 # The host may have no udev, which would do this.
mount -t tmpfs -o mode=755 run run
mkdir -p run/guest/out usr/lib/modules
share out "$OUT" run/guest/out rw none
mount --bind ".$KERNEL/lib/modules" usr/lib/modules
cp /command run/guest

# None of the host's services, mounts or settings of the network applies.
for folder in etc/systemd/system etc/systemd/network etc/sysctl.d etc/modules-load.d var/log; do
    mkdir -p $folder
    mount -t tmpfs -o mode=755 empty $folder
done
rm -f etc/fstab .dockerenv
echo guest >etc/hostname
for unit in ldconfig systemd-binfmt systemd-firstboot systemd-remount-fs systemd-tmpfiles-setup; do
    ln -s /dev/null etc/systemd/system/$unit.service
done
cat >etc/systemd/system/guest.service <<END
[Service]
ExecStart=/bin/bash /run/guest/command
Environment=HOME=/root LANG=C.UTF-8
TasksMax=infinity
END
cd /
exec switch_root /new /lib/systemd/systemd --unit=guest.service
