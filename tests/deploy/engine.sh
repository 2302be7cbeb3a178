# engine.sh FOLDER: serves Podman's API, and keeps its images in FOLDER.
# engine.py runs it in new network, mount and process namespaces, so it has no route out, and its mounts are its own.
set -e
[ $$ = 1 ] || { echo "run this through make deploy-check"; exit 2; }
ip link set lo up
ip address add 10.77.0.254/32 dev lo
mount -t tmpfs none /run
mount -t tmpfs none /dev/shm
mkdir -p /run/upper /run/work /run/lock
mount -t overlay overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work /etc
mount --bind "$1" /var/lib
# In place of a loopback resolver, Podman would give each container public ones.
rm -f /etc/resolv.conf
echo 'nameserver 10.77.0.254' > /etc/resolv.conf
# With cgroup v1, this keeps the containers under the caller's memory limit.
if mountpoint -q /sys/fs/cgroup/memory; then umount /sys/fs/cgroup/memory; fi
processes=$(ulimit -Hu | sed s/unlimited/-1/)
cat > /etc/containers/containers.conf <<END
[containers]
log_driver = "k8s-file"
http_proxy = false
default_ulimits = ["nofile=$(ulimit -Hn):$(ulimit -Hn)", "nproc=$processes:$processes"]
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
[network]
network_backend = "netavark"
END
podman system service --time 0 unix:///run/engine.sock &
until [ -S /run/engine.sock ]; do kill -0 $!; sleep 0.2; done
echo "the engine serves"
wait
