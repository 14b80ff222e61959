# shellcheck shell=bash
# The Debian packages of the tests. Each entry is PROGRAM=PACKAGE or FILE=PACKAGE.

gate_packages=(
  caddy=caddy            # the Django recipe, like the next one
  /usr/bin/pg_ctlcluster=postgresql
  cc=gcc                 # the library that injects disk faults
  chromium=chromium      # the console
  curl=curl              # the examples in the docs
  dig=bind9-dnsutils     # a DNS client
  etcd=etcd-server       # the etcd engine
  etcdctl=etcd-client    # inspects the keys in etcd
  faketime=faketime      # nodes with skewed clocks
  git=git                # the earlier releases
  haproxy=haproxy        # a reverse proxy, like the next one
  nginx=nginx-light
  ip=iproute2            # network namespaces
  make=make
  /usr/bin/python3=python3 # programs on an older Python
  /usr/sbin/nft=nftables # protects the ports of deployed programs, and injects network faults
  node=nodejs            # a program that is not Python
  npm=npm                # the console's linter, and the Node clients of the full run
  /usr/sbin/needrestart=needrestart # an ordinary server, like sudo
  openssl=openssl        # certificates for etcd with TLS
  ps=procps              # lists a server's workers
  prometheus=prometheus  # discovery and alerts
  redis-server=redis-server # the guide to databases, and Celery's broker
  ruby=ruby              # a program that buffers its output
  /usr/sbin/sshd=openssh-server # the machines of 'waypost deploy', like the next two
  ssh=openssh-client
  sudo=sudo
  systemd-analyze=systemd
)

full_packages=(
  cargo=cargo                # a Rust project that is deployed
  dnsperf=dnsperf            # a DNS client, like the next one
  kdig=knot-dnsutils
  firefox-esr=firefox-esr    # the console in a second browser
  go=golang-go               # the Nacos Go client, and the latest releases of etcd
  javac=default-jdk-headless # the Eureka and Nacos Java clients
  mix=elixir                 # an Elixir release, like the next one
  /usr/lib/erlang/usr/include/erl_nif.h=erlang-dev
  mvn=maven
  puma=puma                  # a Rails application, like the next one
  /usr/bin/rails=ruby-railties
  /usr/share/doc/redmine-sqlite=redmine-sqlite # an application with uploads, like the next one
  /usr/share/redmine=redmine
  tcpdump=tcpdump            # shows that calls are encrypted
  jq=jq                      # the script for Nomad in docs/integrations/deploy-versions.md
  vde_plug=vdeplug           # delayed links between sites
  wirefilter=vde-wirefilter
  /usr/share/java/zookeeper.jar=zookeeper
)

wine_packages=(wine=wine /usr/lib/wine/wine64=wine64 x86_64-w64-mingw32-ld=binutils-mingw-w64-x86-64)

install_missing() {
  local entry missing=()
  for entry in "$@"; do
    command -v "${entry%=*}" >/dev/null || [[ $entry == /* && -e ${entry%=*} ]] || missing+=("${entry#*=}")
  done
  python3 -c 'import ensurepip' 2>/dev/null || missing+=(python3-venv)
  if ((${#missing[@]})); then
    echo "Installing ${missing[*]}"
    apt-get update -qq
    # needrestart must not restart the services of the machine that runs the tests.
    NEEDRESTART_SUSPEND=1 DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null
  fi
}
