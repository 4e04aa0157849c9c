"""The released templates of the benchmarks' keepalived, conntrackd and nftables files."""

KEEPALIVED_CONFIG = """
global_defs {{
  router_id {node}
  vrrp_version 3
  vrrp_rt_priority 50
  vrrp_rlimit_rttime 1000000
  vrrp_no_swap
  vrrp_garp_master_repeat 5
}}
vrrp_sync_group main {{
  group {{
    lan
    wan
  }}
  {notify}
}}
{instances}"""
FIRST_KEEPALIVED_CONFIG = """
global_defs {{
  router_id {node}
  vrrp_version 3
  vrrp_rt_priority 50
  vrrp_rlimit_rttime 1000000
  vrrp_no_swap
  vrrp_garp_master_repeat 5
}}
vrrp_sync_group main {{
  group {{
    lan
    wan
  }}
}}
{instances}"""
KEEPALIVED_INSTANCE = """vrrp_instance {segment} {{
  state BACKUP
  nopreempt
  interface {segment}0
  use_vmac vrrp-{segment}
  virtual_router_id 1
  priority {priority}
  advert_int {advert_s:g}
  virtual_ipaddress {{
    {vip}/32
  }}
}}
"""
CONNTRACKD_CONFIG = """
Sync {{
  Mode {mode} {{
    DisableExternalCache yes
    {extra}
  }}
  Multicast {{
    IPv4_address 225.0.0.50
    Group 3780
    IPv4_interface 203.0.113.{number}
    Interface sync0
    SndSocketBuffer 67108864
    RcvSocketBuffer 67108864
    Checksum on
  }}
}}
General {{
  Systemd no
  HashSize {hash_size}
  HashLimit {hash_limit}
  LogFile no
  Syslog no
  LockFile {folder}/lock{number}
  UNIX {{ Path {folder}/ctl{number} }}
  NetlinkBufferSize 67108864
  NetlinkBufferSizeMaxGrowth 268435456
  Filter From Kernelspace {{
    Protocol Accept {{ TCP UDP }}
    Address Ignore {{ IPv4_address 127.0.0.1 }}
  }}
}}
"""
RIVAL_CONFIG = """Sync {{
  Mode FTFW {{
    {mode}
  }}
  Multicast {{
    IPv4_address 225.0.0.50
    Group 3780
    IPv4_interface {address}
    Interface sync0
    SndSocketBuffer 8388608
    RcvSocketBuffer 8388608
    Checksum on
  }}
  {options}
}}
General {{
  Systemd no
  HashSize 32768
  HashLimit 131072
  LockFile {stem}.lock
  UNIX {{ Path {stem}.ctl }}
  NetlinkBufferSize 8388608
  NetlinkBufferSizeMaxGrowth 67108864
  Filter From Kernelspace {{
    Protocol Accept {{ TCP UDP }}
    Address Ignore {{ IPv4_address 203.0.113.0/24 }}
  }}
}}
"""
RIVAL_RULES = """table ip gateway {
  ct helper ftp { type "ftp" protocol tcp; }
  chain helpers {
    type filter hook prerouting priority filter
    tcp dport 21 ct helper set "ftp"
  }
  chain inward {
    type nat hook prerouting priority dstnat
    ip daddr 198.51.100.254 tcp dport 8080 dnat to 192.0.2.20
  }
  chain outward {
    type nat hook postrouting priority srcnat
    oifname "wan0" ip saddr 192.0.2.0/24 snat to 198.51.100.254
  }
  chain input {
    type filter hook input priority filter; policy drop
    iifname { "lo", "sync0" } accept
    ip protocol { 2, 112 } accept
  }
  chain forward {
    type filter hook forward priority filter; policy drop
    ct state established,related accept
    ct state new ip saddr 192.0.2.0/24 accept
    ct state new ct status dnat accept
  }
}
"""
RIVAL_NOTIFY = """#!/bin/sh
# keepalived says: GROUP, its name, the new state.
{first}
case $3 in
  MASTER) set -- {master} ;;
  *) set -- {backup} ;;
esac
for request; do {conntrackd} $request; done
"""
