"""Typical configuration files of a keepalived and conntrackd pair.

The real programs accept `PAIR` (tests/integration/hafw/tools/migrate/test_keepalived_examples.py).
"""

GW1 = """\
! Configuration File for keepalived
global_defs {
   notification_email {
     admin@example.org
   }
   router_id gw1
   vrrp_garp_interval 0.001
   enable_script_security
   script_user root
}

vrrp_script chk_gw {
    script "/usr/bin/ping -c 1 -W 1 192.0.2.254"
    interval 2
}

vrrp_sync_group VG_1 {
    group {
        VI_WAN
        VI_LAN
    }
    notify_master "/etc/conntrackd/primary-backup.sh primary"
}

vrrp_instance VI_WAN {
    state MASTER
    interface eth0   # the provider's
    virtual_router_id 51
    priority 150
    unicast_src_ip 192.0.2.1
    unicast_peer {
        192.0.2.2
    }
    authentication {
        auth_type PASS
        auth_pass s3cret
    }
    virtual_ipaddress {
        192.0.2.10/24 dev eth0 label eth0:vip
    }
    virtual_ipaddress_excluded { 192.0.2.11/24 }
    track_script {
        chk_gw
    }
}

vrrp_instance VI_LAN {
    state BACKUP
    interface eth1
    virtual_router_id 52
    priority 150
    nopreempt
    unicast_src_ip 198.51.100.1
    unicast_peer {
        198.51.100.2
    }
    virtual_ipaddress {
        198.51.100.10/24
    }
    virtual_routes {
        203.0.113.0/24 via 198.51.100.7 dev eth1
    }
}
"""

GW2 = (
    GW1.replace("gw1", "gw2")
    .replace("priority 150", "priority 100")
    .replace("MASTER", "BACKUP")
    .replace("src_ip 192.0.2.1", "src_ip 192.0.2.2")
    .replace("src_ip 198.51.100.1", "src_ip 198.51.100.2")
    .replace("        192.0.2.2\n", "        192.0.2.1\n")
    .replace("        198.51.100.2\n", "        198.51.100.1\n")
)

SCRIPTED = """\
global_defs {
    enable_script_security
    script_user nobody
}
vrrp_script chk_proxy {
    script "/bin/sh -c 'test -e /run/proxy || exit 1'"
    interval 2
    fall 3
    user root
}
vrrp_script chk_far {
    script "/bin/ping -c 1 198.18.0.1"
    timeout 3
    weight -150
}
vrrp_instance VI_WAN {
    interface eth0
    virtual_router_id 51
    priority 150
    preempt_delay 30
    unicast_src_ip 192.0.2.1
    unicast_peer {
        192.0.2.2
    }
    virtual_ipaddress {
        192.0.2.10/24
    }
    track_interface {
        eth1
    }
    track_script {
        chk_proxy
        chk_far
    }
    virtual_routes {
        default via 192.0.2.254 dev eth0 metric 5
        src 192.0.2.10 to 198.18.1.0/24 via 192.0.2.7 table 7 no_track
        2001:db8:9::/48 via fe80::1 dev eth0
        blackhole 198.18.2.0/24 no_track
    }
    notify "/bin/echo any"
    notify_master "/bin/echo 'two words' *" root
    notify_backup /bin/true
}
"""
"""One node's file with scripts, tracked interfaces, routes and preemption."""

SYNC1 = """\
Sync {
	Mode FTFW {
		DisableExternalCache Off
	}
	UDP Default {
		IPv4_address 10.99.0.1
		IPv4_Destination_Address 10.99.0.2
		Port 3780
		Interface eth2
		Checksum on
	}
}
General {
	HashSize 32768
	HashLimit 131072
	LockFile /var/lock/conntrack.lock
	UNIX {
		Path /var/run/conntrackd.ctl
	}
	Filter From Userspace {
		Protocol Accept {
			TCP
			UDP
		}
		Address Ignore {
			IPv4_address 127.0.0.1 # loopback
			IPv4_address 192.0.2.1
			IPv4_address 10.99.0.0/29
		}
	}
}
"""

PAIR = {"gw1.conf": GW1, "gw2.conf": GW2, "conntrackd.conf": SYNC1}
