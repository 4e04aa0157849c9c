# Every target installs what it needs by itself on a fresh Debian 13 or 12, as root.
SHELL := /bin/bash
VENV := .venv
BIN := $(VENV)/bin
# Debian's is built with all optimizations, what lies before it in PATH often is not.
PYTHON ?= /usr/bin/python3
LAB_PACKAGES := python3 python3-venv python3-dev git clang gcc libc6-dev libbpf-dev libbpf1 \
  conntrack ethtool iproute2 iputils-ping kmod netbase nftables procps util-linux
# From Debian 13 on, the package uses these (debian/build.py). Testing has no number, and Python may not be installed yet.
SYSTEM_BINDINGS := $(shell . /etc/os-release && [ "$$ID" = debian ] && [ "$${VERSION_ID:-99}" -ge 13 ] && echo python3-cryptography python3-zmq)
TEST_PACKAGES := adduser binutils curl dnsmasq-base iptables libnetfilter-cthelper0 libnetfilter-queue1 libnetfilter-queue-dev \
  libnfnetlink-dev man-db sip-tester spin wireguard-go wireguard-tools $(SYSTEM_BINDINGS)
BUILD_PACKAGES := $(LAB_PACKAGES) binutils libnetfilter-queue-dev libnfnetlink-dev $(SYSTEM_BINDINGS)
DEBIAN_PACKAGES := $(LAB_PACKAGES) $(TEST_PACKAGES)
PIP_INSTALL := $(BIN)/pip install --quiet --disable-pip-version-check --no-build-isolation --no-deps
MAKEFLAGS += --no-print-directory
# Without bytecode files, each run of pip, setuptools and pytest would compile its own sources again.
unexport PYTHONDONTWRITEBYTECODE

UNPACKED := $(addprefix $(VENV)/.,conntrackd nfdump prometheus)
UNPACKED_WITH_LIBRARIES := $(addprefix $(VENV)/.,bird2 frr keepalived pmacct)
APT_DOWNLOAD := apt-get download -qq -o APT::Sandbox::User=root
HAS_APT := command -v apt-get >/dev/null
require_apt = $(HAS_APT) || { echo "This target needs apt, to fetch these Debian packages: $(1)" >&2; exit 1; }

.PHONY: help api-fuzz install install-lab peers debian bpf drill drill-all drill-slow-path drill-routed compose-drill box vagrant-drill vm-test ansible-test aws-test roles-test suricata-test pppoe-test ipsec-test vrf-test fast-path-test rows-test chromium browser-test site-test site-seeds test test-system test-all test-release install-system durations planted-test schedules check format docs requirements wheel pure-wheel deb release clean

help:
	@grep -E '^[a-z%-]+:.*##' $(MAKEFILE_LIST) | awk -F ':.*## ' '{ printf "%-16s %s\n", $$1, $$2 }'

debian:
	@missing=""; for p in $(DEBIAN_PACKAGES); do \
	  dpkg-query -W -f='$${Status}' $$p 2>/dev/null | grep -q 'ok installed' || missing="$$missing $$p"; \
	done; \
	if [ -n "$$missing" ] && ! $(HAS_APT); then \
	  echo "This system has no apt. If a step fails, install its equivalents of these Debian packages:$$missing" >&2; \
	elif [ -n "$$missing" ]; then \
	  echo "installing Debian packages:$$missing"; \
	  apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends $$missing; \
	fi

# The build tools come first, so that the native modules can compile while the other packages download.
$(VENV)/.created: requirements/dev.txt
	@echo "creating $(VENV)"
	@$(PYTHON) -c 'import sys; sys.exit("hafw needs Python 3.11 or newer") if sys.version_info < (3, 11) else None'
	@$(PYTHON) -m venv --clear $(VENV)  # Another Python may have made it.
	@awk '/^[a-z]/ { wanted = /^(cython|packaging|setuptools|wheel)==/ } wanted' requirements/dev.txt >$(VENV)/build-tools.txt
	@$(PIP_INSTALL) --no-compile --require-hashes -r $(VENV)/build-tools.txt
	@touch $@

$(VENV)/.runtime: $(VENV)/.created requirements/run.txt pyproject.toml
	@echo "installing hafw and the Python packages that it needs"
	@$(PIP_INSTALL) --require-hashes -r requirements/run.txt
	@HAFW_SKIP_NATIVE=1 $(PIP_INSTALL) -e .
	@touch $@

# The native modules, in place for the editable install.
$(VENV)/.codec: $(VENV)/.created setup.py $(shell find sync/native cluster/native -name '*.pyx' -o -name '*.pxi')
	@echo "compiling the native modules, which can take a minute"
	@CYTHON_FORCE_REGEN=1 $(BIN)/python setup.py --quiet build_ext --inplace --force --parallel 2
	@touch $@

# The BPF objects, in place for the editable install. The script compiles only what is outdated.
bpf: $(VENV)/.runtime
	@$(BIN)/python bpf/build.py

# Compiling is half of a daemon's start, and a daemon without root cannot store the result.
$(VENV)/.bytecode: $(VENV)/.runtime $(shell find hafw cluster sync -name '*.py')
	@$(BIN)/python -m compileall -q hafw cluster sync
	@touch $@

$(VENV)/.installed: $(VENV)/.runtime | debian
	@echo "installing the Python packages for tests and checks"
	@$(PIP_INSTALL) --require-hashes -r requirements/dev.txt
	@touch $@

install-lab: ## only what the lab and its drills need
	@$(MAKE) debian DEBIAN_PACKAGES="$(LAB_PACKAGES)"
	@$(MAKE) -s -j2 $(VENV)/.codec bpf $(VENV)/.bytecode

install: debian ## everything that tests and benchmarks need: Debian packages and the .venv
	@mkdir -p build
	@$(MAKE) -s -j3 $(VENV)/.codec bpf $(VENV)/.bytecode $(VENV)/.installed peers

# One after the other, because each may have to update apt's lists.
peers: $(VENV)/.created
	@$(HAS_APT) || { echo "Without apt, the tests and benchmarks that use these Debian packages cannot run:" \
	  $(patsubst $(VENV)/.%,%,$(UNPACKED) $(UNPACKED_WITH_LIBRARIES)) >&2; exit 0; }; \
	for stamp in $(UNPACKED) $(UNPACKED_WITH_LIBRARIES); do $(MAKE) $$stamp || exit; done

# To measure beside, and to read what hafw exports. Unpacked, not installed: each package would start a daemon on this machine.
$(UNPACKED): $(VENV)/.%: $(VENV)/.created
	@echo "unpacking $*"
	rm -rf $(VENV)/$* && mkdir $(VENV)/$*
	cd $(VENV)/$* && { $(APT_DOWNLOAD) $* $(EXTRA_PACKAGES) || { apt-get update -qq && $(APT_DOWNLOAD) $* $(EXTRA_PACKAGES); }; } \
	  && for deb in *.deb; do dpkg -x $$deb . || exit 1; done && rm *.deb
	@touch $@

# Debian 13 has promtool in a package of its own.
$(VENV)/.prometheus: EXTRA_PACKAGES = $$(apt-cache pkgnames promtool)

# The same, with the libraries that only they need.
$(UNPACKED_WITH_LIBRARIES): $(VENV)/.%: $(VENV)/.created
	@echo "unpacking $*"
	rm -rf $(VENV)/$* && mkdir $(VENV)/$*
	cd $(VENV)/$* && names() { apt-get install -s --no-install-recommends $* | awk '/^Inst/ { print $$2 }'; }; \
	  { $(APT_DOWNLOAD) $* $$(names) || { apt-get update -qq && $(APT_DOWNLOAD) $* $$(names); }; } \
	  && for deb in *.deb; do dpkg -x $$deb . || exit 1; done && rm *.deb
	@# Debian 13's keepalived starts only if it finds its build options, in /etc or beside the program.
	@find $(VENV)/$* -path '*/etc/*.config-opts' -exec cp {} $(VENV)/$*/usr/sbin/ \;
	@touch $@

# Where no Docker answers. Unpacked, not installed: the package would start a daemon on this machine.
ENGINE := docker.io docker-compose slirp4netns debootstrap
$(VENV)/.docker: $(VENV)/.installed
	@$(call require_apt,$(ENGINE))
	rm -rf $(VENV)/docker && mkdir $(VENV)/docker
	cd $(VENV)/docker && names() { apt-get install -s --no-install-recommends $(ENGINE) | awk '/^Inst/ { print $$2 }'; }; \
	  { $(APT_DOWNLOAD) $$(names) || { apt-get update -qq && $(APT_DOWNLOAD) $$(names); }; } \
	  && for deb in *.deb; do dpkg -x $$deb . || exit 1; done && rm *.deb
	@touch $@

# If the machine pauses, `drill run` repeats the drill with a longer lease. TIMERS='--heartbeat-ms 50 --lease-ms 250' fixes the timers.
drill: install-lab ## the main drills once, default timers, IPv4 and IPv6 (drill-all: every one, 8 minutes)
	$(BIN)/hafwctl drill run $(TIMERS) power-cut freeze kill there-and-back

drill-all: install-lab
	$(BIN)/hafwctl drill run $(TIMERS) all

build/slow-path/cluster.yaml: hafw/lab/cluster.yaml hafw/lab/policy.yaml
	mkdir -p $(@D) && cp hafw/lab/policy.yaml $(@D)
	{ cat $<; echo 'fast_path: {enabled: false}'; } >$@

drill-slow-path: install-lab build/slow-path/cluster.yaml ## every drill with the fast path off (8 minutes)
	$(BIN)/hafwctl drill run $(TIMERS) all --lab-config build/slow-path/cluster.yaml

drill-routed: install ## every drill that needs no Ethernet, between routers with FRR and with BIRD (ROUTING=)
	failed=0; for routing in $(or $(ROUTING),frr bird); do \
	  $(BIN)/hafwctl drill run $(TIMERS) all --routed --routing $$routing || failed=1; \
	  $(BIN)/hafwctl drill run $(TIMERS) planned-move drain rolling-restart --routed --routing $$routing || failed=1; \
	done; exit $$failed

compose-drill: install ## the cluster of docker-compose.yml, in containers: built, drilled and removed
	docker info >/dev/null 2>&1 || $(MAKE) $(VENV)/.docker
	tests/compose

# Debian 13 machines. GRUB lies in the disk, so none needs to be on this machine.
MACHINES := debootstrap e2fsprogs fdisk grub-common grub-pc-bin libfaketime openssh-client qemu-system-x86 qemu-utils vagrant
build/box/disk.qcow2: vagrant/box
	$(MAKE) debian DEBIAN_PACKAGES="$(MACHINES)"
	vagrant/box

box: build/box/disk.qcow2 ## a Debian 13 for `vagrant up` with libvirt

# Not libvirt-daemon-system, which would start a daemon on this machine. Debian 13 has a package for each driver.
LIBVIRT = vagrant-libvirt libvirt-clients libvirt-daemon \
  $(filter $(addprefix libvirt-daemon-driver-,interface network qemu storage),$(shell apt-cache pkgnames libvirt-daemon-driver-))
vagrant-drill: install box ## `vagrant up`, a power cut of the ACTIVE machine under traffic, and `vagrant destroy`
	$(MAKE) debian DEBIAN_PACKAGES="$(MACHINES) $(LIBVIRT)"
	tests/vm/package
	tests/world -m tests.vm.vagrant_drill

vm-test: install box chromium ## package, systemd, ifupdown, cloud-init, reboots, revisions, API and IPsec in virtual machines (100 minutes without KVM)
	cd vagrant && vagrant validate --ignore-provider
	tests/vm/package
	tests/world -m pytest -v --maxfail=3 --durations=0 tests/vm/test_debian_13.py tests/vm/test_ipsec_balance.py

# What docs/reference/roles.md shows. Only fetched: the tests install them in copies of this machine.
# Each program is fetched even if this machine has it, because some tests unpack its package. systemd is fetched only if it is missing.
PROGRAMS := bind9 bird2 busybox charon-systemd dhcpcd-base dnsmasq frr haproxy isc-dhcp-server kea-dhcp4-server libcharon-extra-plugins libstrongswan-standard-plugins openvpn radvd strongswan-swanctl tayga unbound
$(VENV)/.programs: $(VENV)/.created Makefile
	@$(call require_apt,systemd $(PROGRAMS))
	rm -rf $(VENV)/programs && mkdir $(VENV)/programs
	cd $(VENV)/programs && names() { apt-get install -s --no-install-recommends "$$@" | awk '/^Inst/ { print $$2 }'; } \
	  && apt-get update -qq \
	  && $(APT_DOWNLOAD) $$(printf '%s\n' $(PROGRAMS) $$(names $(PROGRAMS)) $$(names --no-upgrade systemd) | sort -u)
	@touch $@

roles-test: install $(VENV)/.programs ## systemd, FRR, strongSwan and others follow the ACTIVE node through faults
	tests/world -m pytest -x tests/integration/hafw/roles/test_role_programs.py tests/integration/hafw/services/test_recipes.py

aws-test: install ## the loss of a zone under 10,000 flows, late calls and more, against a mock of EC2 (10 minutes)
	tests/world -m pytest -sx tests/integration/hafw/aws

build/suricata/.installed: tests/suricata
	$(MAKE) debian DEBIAN_PACKAGES=debootstrap
	tests/suricata

suricata-test: install build/suricata/.installed ## `inspect` with Debian 13's Suricata, through failures of engines and gateways
	tests/world -m pytest -m long tests/integration/hafw/node/test_*inspection_lab.py

# Ansible has an environment of its own, like Sphinx.
ANSIBLE_VENV := build/ansible-venv
$(ANSIBLE_VENV)/.installed: requirements/ansible.txt | debian
	$(PYTHON) -m venv --clear $(ANSIBLE_VENV)
	$(ANSIBLE_VENV)/bin/pip install --quiet --disable-pip-version-check --require-hashes --only-binary :all: -r requirements/ansible.txt
	@touch $@

ansible-test: install $(ANSIBLE_VENV)/.installed ## the role of examples/ansible builds a cluster from the package, under systemd
	$(MAKE) debian DEBIAN_PACKAGES="systemd python3-apt"
	tests/world --online -m pytest tests/ansible

pppoe-test: install box ## a site with PPPoE and DHCP loses a line or a gateway, in one virtual machine
	tests/vm/package
	tests/world -m pytest -x tests/vm/test_pppoe.py

ipsec-test: install box ## the manual's strongSwan recipe through failovers, with the kernel's ESP, in one virtual machine
	tests/vm/package
	tests/world -m pytest -s tests/vm/test_ipsec_recipe.py

vrf-test: install box ## a cluster moves into a VRF and fails over there, in one virtual machine
	tests/vm/package
	tests/world -m pytest -s tests/vm/test_vrf.py

vlan-test: install box ## a VLAN with DHCP is added, changed, moved and rolled back, in one virtual machine
	tests/vm/package
	tests/world -m pytest -s tests/vm/test_vlan.py

fast-path-test: install box ## the fast path on Debian's kernel, with VLANs on bonds, in one virtual machine
	tests/vm/package
	tests/world -m pytest -s tests/vm/test_fast_path.py

paused-guest-test: install box ## qemu stops and resumes the ACTIVE gateway, which must yield to its successor
	tests/world -m pytest -s tests/vm/test_paused_guest.py

.PHONY: helpers-test
helpers-test: install box ## the helpers for SIP, H.323 and SNMP and the target SNPT, which small kernels lack, in one virtual machine
	tests/vm/package
	tests/world -m pytest -s tests/vm/test_helpers.py

.PHONY: arm64-test
arm64-test: install box ## the package for arm64, built in emulation, and power cuts between an arm64 and an amd64 gateway
	$(MAKE) debian DEBIAN_PACKAGES="$(MACHINES) qemu-system-arm"
	tests/vm/package
	tests/vm/arm64
	tests/world -m pytest -svx tests/vm/test_arm64.py

rows-test: install box ## each match and target of iptables with real packets, in one virtual machine
	tests/vm/package
	tests/world -m pytest -s tests/vm/test_iptables_rows.py

BROWSER_PACKAGES := $(if $(CHROMIUM),,chromium fonts-dejavu-core)
chromium:
	$(MAKE) debian DEBIAN_PACKAGES="$(BROWSER_PACKAGES)"

browser-test: install chromium ## the web page in Chromium, also against a lab; screenshots in build/screenshots (CHROMIUM=)
	tests/world -m pytest tests/browser

# A file for each block of the long simulations that has passed, until a source of theirs changes.
PASSED := build/schedules
# Five of nine lease schedules have the configuration that setup recommends.
BLOCKS := $(addprefix $(PASSED)/,$(shell seq -f lease-%.0f 0 10000 999999) \
  $(shell seq -f pledges-%.0f 0 1000 29999))
$(BLOCKS): $(PASSED)/%: requirements/dev.txt $(wildcard cluster/lease/*.py cluster/native/renewer.pxi tests/simulation/*.py) | install
	$(BIN)/pytest -q 'tests/simulation/test_$(subst -,.py::test_many_more_schedules[,$*)]'
	@mkdir -p $(PASSED) && touch $@

schedules: install $(BLOCKS) ## the long simulations (-j2: on two CPUs); goes on where it was interrupted

test: install ## unit tests, a few seeds of each simulation, quick kernel tests and one lab (5 minutes)
	tests/tiers quick smoke

.PHONY: install-ci
install-ci: install
	@$(MAKE) debian DEBIAN_PACKAGES="systemd $(BROWSER_PACKAGES)"

# apt runs first and by itself, because it locks its database.
install-system: install ## also Chromium, Suricata, Ansible and the other programs that the gate and the soak need
	@$(MAKE) debian DEBIAN_PACKAGES="debootstrap gpg gpg-agent python3-apt systemd $(BROWSER_PACKAGES)"
	@$(MAKE) -s -j2 build/suricata/.installed $(VENV)/.programs $(ANSIBLE_VENV)/.installed

test-system: install-ci ## the other tests that CI runs: clusters, labs, packages, the browser, fuzzing, simulations
	tests/tiers computing parallel timed alone

durations: install ## the slowest tests, and CI's stored sum beside its budget (STORE=1: after a whole run; LEVEL=gate, CHECKOUT=)
	@$(BIN)/python -m tests.support.durations $(if $(STORE),--store) $(if $(LEVEL),--level $(LEVEL)) $(if $(CHECKOUT),--checkout '$(CHECKOUT)')

planted-test: install ## plant mistakes one at a time, and require that a test of CI catches each
	$(BIN)/python -m tests.planted

site-test: install $(VENV)/.programs ## random features, operations and faults on examples/site (SEED=, SEEDS=, ROUTED=, PROVIDER=, STEPS=, PLAN=, NAME=, SHRINK=, REVERT=)
	tests/world -m tests.site.main $(if $(ROUTED),--routed) $(if $(PROVIDER),--provider) $(if $(SEED),--seed $(SEED)) $(if $(SEEDS),--seeds $(SEEDS)) \
	  $(if $(STEPS),--steps $(STEPS)) $(if $(PLAN),--plan '$(PLAN)') $(if $(SHRINK),--shrink $(SHRINK)) \
	  $(if $(REVERT),--revert $(REVERT)) $(if $(NAME),--name $(NAME))

site-seeds: install $(VENV)/.programs ## many seeds of site-test side by side, each with a log in build/site-test (SEED=, SEEDS=, ROUTED=, PROVIDER=, JOBS=)
	mkdir -p build/site-test
	seq $(or $(SEED),1) inf | head -n $(or $(SEEDS),200) | xargs -P $(or $(JOBS),$$(nproc)) -I@ sh -c \
	  'tests/world -m tests.site.main $(if $(ROUTED),--routed) $(if $(PROVIDER),--provider) --seed @ --shrink 0 >build/site-test/seed-@.log 2>&1 && echo seed @ passed || ! echo seed @ FAILED'

# The tests marked `long`, with one target for each directory.
LONG_DIRECTORIES := unit simulation fuzz integration/cluster integration/hafw integration/sync
LONG_TARGETS := $(addprefix test-long-,$(subst /,-,$(LONG_DIRECTORIES)))
$(LONG_TARGETS): test-long-%: install-system
	tests/world --online -m pytest -m long -k "not many_more_schedules" tests/$(subst -,/,$*)

# The same, file by file.
LONG_FILES := $(patsubst tests/%.py,test-long/%,$(sort $(shell grep -rlF --include='test_*.py' mark.long tests/integration 2>/dev/null)))
$(LONG_FILES): test-long/%: install-system
	tests/world --online -m pytest -m long tests/$*.py

# The release gate. Each target is small, so that it is cheap to repeat, and each lab has private namespaces.
VERSION = $(patsubst %.dev,%,$(file <hafw/VERSION))

# The parts of tests/levels.toml that need neither the files of a release nor a virtual machine.
GATE_TESTS := $(addprefix gate-,upgrade lab setup traffic daemons providers last-gateway generations faults revisions lossless ansible churn overload)
$(GATE_TESTS): gate-%: install-system
	tests/tiers --part $* parallel timed alone

site-plan/%: install $(VENV)/.programs
	tests/world -m tests.site.main --name $* --shrink 0

gate-api:
	$(MAKE) api-fuzz EXAMPLES=10 SEED=1

# The seeds lie above those of the soak. They depend on the version alone, so that a repeat runs the schedule that failed.
gate-schedules: install
	first=$$(echo $(VERSION) | cksum | cut -d' ' -f1)000000; \
	{ printf 'lease_schedule --configuration %s --many %s\n' take-over 5000 default 1000 fallback 1000 two-node 1000 strict 1000; \
	  printf '%s --many 500\n' pledge_schedule situations; } | sed "s/^/tests.simulation./; s/$$/ --seed $$first/" \
	  | xargs -t -P2 -L1 $(BIN)/python -m

# These test the files that the target `release` has built. After a fix of the product, repeat that target too.
gate-install: install-system
	tests/world --online -m pytest -v --part install tests/platforms

build/vm/.released: dist/release/SHA256SUMS build/box/disk.qcow2 $(wildcard build/vm/hafw.deb)
	tests/vm/package dist/release/apt/pool/hafw_*+deb13_*.deb
	@touch $@

gate-vm-cluster gate-vm-ipsec gate-vm-fast-path: gate-%: install
	flock build/vm.lock $(MAKE) build/vm/.released
	tests/world -m pytest -svx --durations=0 --part $* tests/vm

GATE_DRILL := tests/world $(BIN)/hafwctl drill
GATE_TIMERS := --heartbeat-ms 50 --lease-ms 250
# Each takes every third drill of `drill run all`.
gate-drills-1 gate-drills-2 gate-drills-3: gate-drills-%: install
	names=$$($(BIN)/python -c 'from hafw.lab.drills.catalogue import plan_drills; print(*list(dict(plan_drills(["all"], None, 1)))[$* - 1::3])') \
	  && $(GATE_DRILL) run $(GATE_TIMERS) $$names

gate-drills-planned: install
	$(GATE_DRILL) run $(GATE_TIMERS) planned-move drain rolling-restart

# The timers are given, so that a pause cannot lengthen them.
gate-drills-default-lease: install
	$(GATE_DRILL) run --heartbeat-ms 20 --lease-ms 100 power-cut --variant restart

gate-drills-frr gate-drills-bird: gate-drills-%: install
	$(GATE_DRILL) run $(GATE_TIMERS) power-cut planned-move small-loss --routed --routing $*

gate-drills-slow-path: install build/slow-path/cluster.yaml
	$(GATE_DRILL) run $(GATE_TIMERS) power-cut planned-move --lab-config build/slow-path/cluster.yaml

gate-drills-balance-2: install
	tests/world -m tests.bench balance-drills $(GATE_TIMERS) director-cut drain --gateways 2 --flows 2000

gate-drills-balance-3: install
	tests/world -m tests.bench balance-drills $(GATE_TIMERS) owner-cut --gateways 3

# Targets that are joined by + run side by side, three at a time. If the plans cannot be listed, the runner refuses the empty name.
SITE_PLANS = "$$($(BIN)/python -m tests.site.gate | xargs -r printf 'site-plan/%s\n' | paste -sd+)"
RELEASE_TARGETS = gate-schedules release+planted-test+gate-api $(SITE_PLANS) $(GATE_TESTS) \
  $(addprefix gate-drills-,1 2 3 planned default-lease frr bird slow-path balance-2 balance-3) \
  gate-install gate-vm-cluster gate-vm-ipsec+gate-vm-fast-path
RUNNER_OPTIONS = $(if $(TABLE),--table) $(if $(REPEAT),--repeat $(REPEAT))
# The installation comes first, or targets that run side by side would all start it.
test-release: ## the release gate, two to three hours; resumes, and prints a table (TARGETS=names, REPEAT=names, TABLE=1)
	@mkdir -p build && flock build/install.lock $(MAKE) -s $(if $(TABLE),install,install-system)
	@$(PYTHON) -m tests.release $(or $(TARGETS),$(RELEASE_TARGETS)) --background gate-schedules $(RUNNER_OPTIONS)

# The soak. pytest exits with 5 for a file whose long tests are all in the gate or among the blocks of schedules.
SOAK_FILES = $(patsubst tests/%.py,soak/%,$(sort $(shell grep -rlF --include='test_*.py' --exclude-dir=vm --exclude-dir=platforms mark.long tests)))
soak/%: install-system
	tests/world --online -m pytest --part soak -k "not many_more_schedules" tests/$*.py || [ $$? = 5 ]

# Each of 64 targets runs three seeds, and others in the next round. Every fourth has routed segments.
soak-site/%:
	$(MAKE) site-seeds SEED=$$((($(or $(ROUND),0) * 64 + $*) * 3 + 1)) SEEDS=3 JOBS=3 $$([ $$(($* % 4)) != 3 ] || echo ROUTED=1)

SOAK_TARGETS = $(SOAK_FILES) $(addprefix soak-site/,$(shell seq 0 63)) api-fuzz lowest-test platform-test \
  drill-slow-path bench-balance-drills drill-routed bench-shard-drills compose-drill vagrant-drill paused-guest-test pppoe-test ipsec-test helpers-test rows-test vrf-test vlan-test vm-test arm64-test $(BLOCKS)
.PHONY: soak paused-guest-test vlan-test
soak: ## all that CI and the gate leave out, for MINUTES=; continues where it stopped (TARGETS=names, REPEAT=names, TABLE=1)
	@$(PYTHON) -m tests.soak $(or $(TARGETS),$(SOAK_TARGETS)) $(if $(MINUTES),--minutes '$(MINUTES)') $(RUNNER_OPTIONS)

test-all: test test-system $(GATE_TESTS) ## the tests of all three levels that need no virtual machine, and the long simulations
	$(MAKE) -k $(SOAK_FILES)
	$(MAKE) -k -O -j$$(nproc) schedules

# Schemathesis has an environment of its own, which nothing else needs.
build/schemathesis/.installed: | debian
	$(PYTHON) -m venv --clear $(@D)
	$(@D)/bin/pip install --quiet --disable-pip-version-check schemathesis==4.32.5
	@touch $@

api-fuzz: install build/schemathesis/.installed ## requests generated from the OpenAPI document, on loopback (EXAMPLES=100, SEED=)
	$(BIN)/python -m tests.fuzz.http_api build/schemathesis/bin/st --max-examples $(or $(EXAMPLES),100) $(if $(SEED),--seed $(SEED))

check: install ## format, lint, types
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy

format: install ## format and fix
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

# Sphinx has an environment of its own, which nothing else needs.
DOCS_VENV := build/docs-venv
$(DOCS_VENV)/.installed: requirements/docs.txt | debian
	$(PYTHON) -m venv --clear $(DOCS_VENV)
	$(DOCS_VENV)/bin/pip install --quiet --disable-pip-version-check --require-hashes --only-binary :all: -r requirements/docs.txt
	@touch $@

docs: $(DOCS_VENV)/.installed ## the manual as a searchable site, build/manual/index.html; fails on a dead link
	rm -rf build/manual build/doctrees  # Or only the pages that changed would be checked.
	$(DOCS_VENV)/bin/sphinx-build --quiet --fail-on-warning --conf-dir docs --doctree-dir build/doctrees . build/manual

# compilers and provider get private namespaces. Some of the others must raise nf_conntrack_max, which only the machine's own can.
BENCH_PYTHON := $(BIN)/python
bench-compilers bench-provider bench-pppoe: BENCH_PYTHON := tests/world
bench-provider: $(VENV)/.programs
bench-balance: build/suricata/.installed
bench-pppoe: vm-package
bench-%: install ## the benchmark tests/bench/NAME.py (ARGS=--help)
	$(BENCH_PYTHON) -m tests.bench $* $(ARGS)

.PHONY: vm-package
vm-package: install box
	tests/vm/package

# With extras: the pip of Debian 12 takes name[extra] for another package, which would lack a hash.
requirements: ## export the pinned requirements again (needs uv)
	uv pip compile --universal --generate-hashes --no-header --no-annotate --no-emit-index-url --no-strip-extras \
	  --all-extras pyproject.toml -o requirements/dev.txt
	uv pip compile --universal --generate-hashes --no-header --no-annotate --no-emit-index-url --no-strip-extras \
	  -c requirements/dev.txt pyproject.toml -o requirements/run.txt
	grep -A1 '^netfilterqueue==' requirements/dev.txt >requirements/classifier.txt
	echo botocore | uv pip compile --universal --generate-hashes --no-header --no-annotate --no-emit-index-url \
	  --no-strip-extras --python-version 3.11 -c requirements/dev.txt - -o requirements/aws.txt
	printf '%s\n' myst-parser sphinx | uv pip compile --universal --generate-hashes --no-header --no-annotate --no-emit-index-url \
	  --no-strip-extras --python-version 3.11 - -o requirements/docs.txt
	echo ansible-core | uv pip compile --universal --generate-hashes --no-header --no-annotate --no-emit-index-url \
	  --no-strip-extras --python-version 3.11 - -o requirements/ansible.txt

.PHONY: install-build sign-release platform-test lowest-test
install-build:
	@$(MAKE) debian DEBIAN_PACKAGES="$(BUILD_PACKAGES)"
	@$(MAKE) -s $(VENV)/.runtime

wheel: install-build ## dist/hafw-*.whl
	$(BIN)/pip wheel --quiet --no-deps --no-build-isolation --wheel-dir dist .

pure-wheel: install-build ## dist/hafw-*-py3-none-any.whl, without native modules, for a witness
	rm -rf build/lib  # Or modules that are gone would be packaged.
	HAFW_SKIP_NATIVE=1 $(BIN)/pip wheel --quiet --no-deps --no-build-isolation --wheel-dir dist .

deb: install-build ## dist/hafw_*.deb, for this release of Debian and this architecture
	rm -rf build/deb build/lib*  # Or modules that are gone would be packaged.
	$(BIN)/pip wheel --quiet --no-deps --no-build-isolation --wheel-dir build/deb .
	$(BIN)/python debian/build.py build/deb/hafw-*.whl

release: install-build ## dist/release: sdist, wheels, witness images, checksums, and an apt repository for Debian 13 and 12
	$(BIN)/python debian/release.py

sign-release: ## sign dist/release with a GnuPG key of yours (KEY=)
	$(BIN)/python debian/release.py --sign '$(KEY)'

platform-test: install release ## the README's commands and each way to install the release, on fresh Debian 13 and testing
	$(MAKE) debian DEBIAN_PACKAGES="gpg gpg-agent"
	tests/world --online -m pytest -v tests/platforms

LOWEST = $(shell sed -nE '/^dependencies/,/^]/s/ *"([^>]+)>=([0-9.]+).*/\1==\2/p' pyproject.toml)
lowest-test: ## `make test` on Debian 13, with the lowest versions that pyproject.toml allows
	debian/inside --fresh trixie-lowest sh -ec 'make install; $(BIN)/pip install --quiet $(LOWEST)'
	debian/inside --offline trixie-lowest make test

clean:
	rm -rf $(VENV) build dist *.egg-info sync/native/*.so cluster/native/*.so hafw/kernel/bpf_objects .pytest_cache .mypy_cache .ruff_cache .hypothesis
