// Definitions that all of hafw's BPF programs use. docs/internals/bpf.md says how they are loaded.
#pragma once

#include <stdbool.h>
#include <stddef.h>

#include <linux/bpf.h>
#include <linux/if_packet.h>
#include <linux/pkt_cls.h>

#include <bpf/bpf_endian.h>
#include <bpf/bpf_helpers.h>

// The verdicts of a tcx program. The kernel headers of Debian 12 lack TCX_NEXT and TCX_DROP.
#define VERDICT_NEXT TC_ACT_UNSPEC // Go on to the next program, or to the network stack.
#define VERDICT_DROP TC_ACT_SHOT

// The packet marks that the ruleset tests.
#define HANDOVER_MARK 0x4841 // The packet arrived during a handover or a stand-in.
#define OPEN_MARK     0x4843 // The packet arrived while the group was ACTIVE here.

// The mark with which hafw-syncd sends a first packet that has waited for the end of a handover.
#define HELD_MARK 0x48480000

// Read memory that a daemon may write at the same time, with exactly one load.
#define READ_ONCE(field) (*(const volatile typeof(field) *)&(field))

// The kernel offers some helpers only to programs that declare a GPL-compatible licence.
char LICENSE[] SEC("license") = "Dual BSD/GPL";
