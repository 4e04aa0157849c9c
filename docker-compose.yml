# The lab's cluster in containers: `docker compose up --build`. See docs/operating/lab.md.
# Addresses and devices are those of hafw/lab/cluster.yaml; each container names its devices itself.
x-host: &host
  image: hafw  # The service gw1 builds it.
  pull_policy: never
  cap_add: [NET_ADMIN]
  volumes:
    - ./hafw/lab/cluster.yaml:/etc/hafw/cluster.yaml:ro
    - ./hafw/lab/policy.yaml:/etc/hafw/policy.yaml:ro

x-node: &node
  <<: *host
  # SYS_PTRACE lets hafwd find its hafw-raftd, which runs as another user. The last two make the lease loop
  # real-time. The witness needs that too: while one gateway is down, each renewal waits for its vote.
  cap_add: [NET_ADMIN, SYS_PTRACE, SYS_NICE, IPC_LOCK]
  volumes:
    - keys:/etc/hafw
    - state:/var/lib/hafw
    - sockets:/run/hafw
    - pins:/sys/fs/bpf
    - ./hafw/lab/cluster.yaml:/etc/hafw/cluster.yaml:ro
    - ./hafw/lab/policy.yaml:/etc/hafw/policy.yaml:ro

x-gateway: &gateway
  <<: *node
  # SYS_ADMIN for the gate's BPF programs, and for the namespace in which a ruleset is tried.
  cap_add: [NET_ADMIN, NET_RAW, SYS_ADMIN, SYS_PTRACE, SYS_NICE, IPC_LOCK]
  security_opt: ["apparmor:unconfined"]

# The gateways translate sources, and Docker's own rule would do so again on the bridge.
x-options: &options
  com.docker.network.bridge.enable_ip_masquerade: "false"
  # Docker 28 drops packets for a container that come from another bridge, as the client's do for
  # the server. Docker 27 needs HAFW_GATEWAY_MODE=nat; earlier versions ignore these options.
  com.docker.network.bridge.gateway_mode_ipv4: ${HAFW_GATEWAY_MODE:-nat-unprotected}
  com.docker.network.bridge.gateway_mode_ipv6: ${HAFW_GATEWAY_MODE:-nat-unprotected}

services:
  gw1:
    <<: *gateway
    # One service alone builds the image: parallel builds of one tag fail.
    build:
      context: .
      args:
        BASE: ${HAFW_BASE:-debian:12-slim}
        HAFW_VERSION: ${HAFW_VERSION:-}
    pull_policy: build
    command: gw1
    environment: {HAFW_NODE: gw1}
    networks:
      lan: {ipv4_address: 192.0.2.1, ipv6_address: "2001:db8:1::1"}
      wan: {ipv4_address: 198.51.100.1, ipv6_address: "2001:db8:2::1"}
      sync0: {ipv4_address: 203.0.113.1}
      sync1: {ipv4_address: 203.0.113.129}
  gw2:
    <<: *gateway
    command: gw2
    environment: {HAFW_NODE: gw2}
    networks:
      lan: {ipv4_address: 192.0.2.2, ipv6_address: "2001:db8:1::2"}
      wan: {ipv4_address: 198.51.100.2, ipv6_address: "2001:db8:2::2"}
      sync0: {ipv4_address: 203.0.113.2}
      sync1: {ipv4_address: 203.0.113.130}
  wit:
    <<: *node
    command: wit
    environment: {HAFW_NODE: wit}
    networks:
      sync0: {ipv4_address: 203.0.113.9}
      sync1: {ipv4_address: 203.0.113.137}
  client:
    <<: *host
    command: client
    networks:
      lan: {ipv4_address: 192.0.2.10, ipv6_address: "2001:db8:1::10"}
  server:
    <<: *host
    command: server
    networks:
      wan: {ipv4_address: 198.51.100.10, ipv6_address: "2001:db8:2::10"}

networks:
  # `gateway` is the host's own address, which nobody uses: the segments' gateway is the VIP.
  lan:
    enable_ipv6: true
    driver_opts:
      <<: *options
      com.docker.network.bridge.name: hafw-lan
    ipam:
      config:
        - {subnet: 192.0.2.0/24, gateway: 192.0.2.250}
        - {subnet: "2001:db8:1::/64", gateway: "2001:db8:1::fa"}
  wan:
    enable_ipv6: true
    driver_opts:
      <<: *options
      com.docker.network.bridge.name: hafw-wan
    ipam:
      config:
        - {subnet: 198.51.100.0/24, gateway: 198.51.100.250}
        - {subnet: "2001:db8:2::/64", gateway: "2001:db8:2::fa"}
  sync0:
    driver_opts:
      <<: *options
      com.docker.network.bridge.name: hafw-sync0
    ipam:
      config: [{subnet: 203.0.113.0/25, gateway: 203.0.113.120}]
  sync1:
    driver_opts:
      <<: *options
      com.docker.network.bridge.name: hafw-sync1
    ipam:
      config: [{subnet: 203.0.113.128/25, gateway: 203.0.113.248}]

volumes:
  keys:
  state:
  # Gone with the last container, as with a machine's power.
  sockets:
    driver_opts: {type: tmpfs, device: tmpfs}
  pins:
    driver_opts: {type: bpf, device: bpf}
