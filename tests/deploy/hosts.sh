# hosts.sh NUMBER FOLDER CGROUP BASE WHEELS SHARED: boots a host, and again after each shutdown. Its changes are in FOLDER.
# hosts.py runs it in new mount and process namespaces, in a network that has the bridge br0 and no route out.
set -e
[ $$ = 1 ] || { echo "run this through make deploy-check"; exit 2; }
n=$1 folder=$2 group=$3
mount -t tmpfs none /run
# The host's network: a namespace whose eth0 is on the bridge.
ip netns add host
ip link add v$n up master br0 type veth peer name eth0 netns host
ip -n host address add 10.0.0.$n/24 dev eth0
ip -n host link set eth0 up
ip -n host link set lo up
# Its file system: BASE, with the changes on top.
mkdir "$folder"/{upper,work} /run/root
mount -t overlay overlay -o "lowerdir=$4,upperdir=$folder/upper,workdir=$folder/work" /run/root
mkdir -p /run/root/var/log/journal
echo host$n > /run/root/etc/hostname
printf '%032d\n' $n > /run/root/etc/machine-id
# As Debian's installer writes it: the machine's own name is loopback.
printf '127.0.0.1 localhost\n127.0.1.1 host%s\n' $n > /run/root/etc/hosts
# On a machine with both versions of control groups, show only version 2.
if [ -d /sys/fs/cgroup/unified ]; then
  mount --bind /sys/fs/cgroup/unified /sys/fs/cgroup
  group=${group/\/unified/}
fi
# Each boot gets a control group of its own. WHEELS appears as /mnt, and SHARED as /srv.
for boot in {1..9}; do
  mkdir "$group/$boot"
  (
    echo $BASHPID > "$group/$boot/cgroup.procs"
    SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1 exec systemd-nspawn -qb -D /run/root -M host$n --register=no --keep-unit \
      --network-namespace-path=/run/netns/host --resolv-conf=off --timezone=off --link-journal=no --console=passive \
      --rlimit=NOFILE=1024:$(ulimit -Hn) --rlimit=MEMLOCK=65536 --rlimit=NPROC=$(ulimit -Hu | sed s/unlimited/infinity/) \
      --rlimit=SIGPENDING=$(ulimit -Hi) --bind-ro="$5:/mnt" --bind-ro="$6:/srv"
  ) || [ $? = 133 ]    # a reboot
done
