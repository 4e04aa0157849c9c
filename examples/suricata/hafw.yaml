%YAML 1.1
---
# Settings for Suricata 7 and 8 on a hafw gateway. See docs/operating/inspection.md.
# Each key here overrides the same key of suricata.yaml.

runmode: workers

# hafw queues a packet once, after its own rules, so Suricata's verdict is final.
nfq.mode: accept
# What happens to a packet while the queue is full. Say yes if policy.yaml has `fail: accept`.
nfq.fail-open: no

# After a failover or a restart, Suricata meets connections whose beginning it has not seen.
# By default it would drop them.
stream.midstream: true
stream.midstream-policy: ignore
# When a group comes back, Suricata has missed a part of each connection. The parsers of TLS and SMTP
# take that for an error, and by default the connection would be dropped. With this setting, any
# connection that a parser rejects goes on, and signatures for that protocol no longer see it.
app-layer.error-policy: ignore

# This list replaces the outputs of suricata.yaml, so copy those that you need.
outputs:
  - eve-log:
      enabled: yes
      filetype: regular
      filename: eve.json
      types:
        - alert
  # hafwd ends each blocked TCP connection on all gateways. Replace NODE with this node's name.
  # Suricata does not start with a second output of type `drop`. hafwd logs a summary of this one.
  - eve-log:
      enabled: yes
      filetype: unix_stream
      filename: /run/hafw-NODE-inspection.sock
      types:
        - drop:
            alerts: no
            flows: all
