/* Send packets of many UDP flows from one CPU, and print the CPU time per packet in nanoseconds.
 *
 *   forward_packets DEVICE MAC SOURCE DESTINATION PORT FLOWS COUNT CPU KSOFTIRQD
 *
 * The flows take turns. Their source ports start at 1024, and their frames go to MAC. On veth, all
 * receivers process a packet in this CPU's softirqs: either within a system call of this process
 * or in the thread KSOFTIRQD (its pid, or 0 if it is not visible). The run time of the two is
 * therefore the cost of the packet's whole path.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <linux/if_ether.h>
#include <linux/if_packet.h>
#include <net/if.h>
#include <netinet/ip.h>
#include <netinet/ip6.h>
#include <netinet/udp.h>
#include <sched.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

enum { PORT_MIN = 1024, PAYLOAD = 18, FRAME_MAX = 128, BURST = 64, SETTLE_US = 2000 };

static void die(const char *what)
{
	perror(what);
	exit(1);
}

static uint32_t sum_words(const void *from, int bytes, uint32_t sum)
{
	const uint8_t *at = from;

	for (; bytes > 1; bytes -= 2, at += 2)
		sum += (uint32_t)(at[0] << 8 | at[1]);
	return sum;
}

static uint16_t checksum(uint32_t sum)
{
	while (sum >> 16)
		sum = (sum & 0xffff) + (sum >> 16);
	return htons((uint16_t)~sum);
}

/* Build the frame of one flow and return its length. */
static int build(uint8_t *frame, const uint8_t *mac, const char *source, const char *destination,
		 int from, int to)
{
	struct ethhdr *ether = (void *)frame;
	uint16_t length = sizeof(struct udphdr) + PAYLOAD;
	uint8_t *next = frame + ETH_HLEN;
	uint32_t sum = length + IPPROTO_UDP;

	memcpy(ether->h_dest, mac, ETH_ALEN);
	ether->h_source[0] = 2; /* Locally administered. */
	if (strchr(source, ':')) {
		struct ip6_hdr *ip = (void *)next;

		ether->h_proto = htons(ETH_P_IPV6);
		ip->ip6_flow = htonl(6u << 28);
		ip->ip6_plen = htons(length);
		ip->ip6_nxt = IPPROTO_UDP;
		ip->ip6_hlim = 64;
		if (inet_pton(AF_INET6, source, &ip->ip6_src) != 1 ||
		    inet_pton(AF_INET6, destination, &ip->ip6_dst) != 1)
			die("address");
		sum = sum_words(&ip->ip6_src, 32, sum);
		next += sizeof *ip;
	} else {
		struct iphdr *ip = (void *)next;

		ether->h_proto = htons(ETH_P_IP);
		ip->version = 4;
		ip->ihl = 5;
		ip->tot_len = htons(sizeof *ip + length);
		ip->ttl = 64;
		ip->protocol = IPPROTO_UDP;
		if (inet_pton(AF_INET, source, &ip->saddr) != 1 ||
		    inet_pton(AF_INET, destination, &ip->daddr) != 1)
			die("address");
		ip->check = checksum(sum_words(ip, sizeof *ip, 0));
		sum = sum_words(&ip->saddr, 8, sum);
		next += sizeof *ip;
	}
	struct udphdr *udp = (void *)next;

	udp->source = htons((uint16_t)from);
	udp->dest = htons((uint16_t)to);
	udp->len = htons(length);
	udp->check = checksum(sum_words(udp, length, sum));
	return (int)(next - frame) + length;
}

static uint64_t run_ns(const char *process)
{
	char path[64];
	unsigned long long ns = 0;

	snprintf(path, sizeof path, "/proc/%s/schedstat", process);
	FILE *file = fopen(path, "r");
	if (file) {
		if (fscanf(file, "%llu", &ns) != 1)
			ns = 0;
		fclose(file);
	}
	return ns;
}

int main(int argc, char **argv)
{
	if (argc != 10) {
		fputs("usage: see the head of the source\n", stderr);
		return 2;
	}
	int port = atoi(argv[5]), flows = atoi(argv[6]), at = 0;
	long count = atol(argv[7]), sent = 0;
	uint8_t mac[ETH_ALEN];
	cpu_set_t cpus;

	if (sscanf(argv[2], "%hhx:%hhx:%hhx:%hhx:%hhx:%hhx", mac, mac + 1, mac + 2, mac + 3, mac + 4,
		   mac + 5) != ETH_ALEN)
		die("MAC");
	CPU_ZERO(&cpus);
	CPU_SET((size_t)atoi(argv[8]), &cpus);
	if (sched_setaffinity(0, sizeof cpus, &cpus))
		die("CPU");

	int out = socket(AF_PACKET, SOCK_RAW, 0);
	struct sockaddr_ll to = { .sll_family = AF_PACKET, .sll_ifindex = (int)if_nametoindex(argv[1]) };
	if (out < 0 || bind(out, (struct sockaddr *)&to, sizeof to))
		die("packet socket");
	uint8_t(*frames)[FRAME_MAX] = calloc((size_t)flows, sizeof *frames);
	struct mmsghdr *messages = calloc((size_t)flows, sizeof *messages);
	struct iovec *parts = calloc((size_t)flows, sizeof *parts);
	if (!frames || !messages || !parts)
		die("memory");
	for (int i = 0; i < flows; i++) {
		parts[i].iov_base = frames[i];
		parts[i].iov_len = (size_t)build(frames[i], mac, argv[3], argv[4], PORT_MIN + i, port);
		messages[i].msg_hdr.msg_iov = parts + i;
		messages[i].msg_hdr.msg_iovlen = 1;
	}

	long refused = 0;
	uint64_t before = run_ns("self") + run_ns(argv[9]);
	while (sent < count) {
		int burst = flows - at < BURST ? flows - at : BURST;
		int done = sendmmsg(out, messages + at, (unsigned)burst, 0);

		if (done < 0 && errno == ENOBUFS && ++refused < count) { /* Another CPU is behind (RPS). */
			usleep(100);
			continue;
		}
		if (done <= 0)
			die("sendmmsg");
		sent += done;
		at = (at + done) % flows;
	}
	usleep(SETTLE_US);
	printf("%.0f\n", (double)(run_ns("self") + run_ns(argv[9]) - before) / (double)sent);
	return 0;
}
