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
BROWSER_PACKAGES := $(if $(CHROMIUM),,chromium fonts-dejavu-core)
PIP_INSTALL := $(BIN)/pip install --quiet --disable-pip-version-check --no-build-isolation --no-deps
MAKEFLAGS += --no-print-directory
# Without bytecode files, each run of pip, setuptools and pytest would compile its own sources again.
unexport PYTHONDONTWRITEBYTECODE
.PHONY: bpf debian docs

help:
	@awk -F ':.*## ' '/^[a-z%-]+:.*##/ { sub("%", "NAME", $$1); printf "%-13s %s\n", $$1, $$2 }' Makefile
debian:
	@debian/packages install $(LAB_PACKAGES) $(TEST_PACKAGES)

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

install-lab:
	@debian/packages install $(LAB_PACKAGES)
	@$(MAKE) -s -j2 $(VENV)/.codec bpf $(VENV)/.bytecode
install: debian ## Debian packages and the .venv (install-lab: only for the lab)
	@mkdir -p build
	@$(MAKE) -s -j3 $(VENV)/.codec bpf $(VENV)/.bytecode $(VENV)/.installed peers
install-ci: install
	@debian/packages install systemd $(BROWSER_PACKAGES)
install-system: install-ci
	@debian/packages install debootstrap gpg gpg-agent python3-apt
	@$(MAKE) -s -j2 build/suricata/.installed $(VENV)/.programs build/ansible-venv/.installed
install-build:
	@debian/packages install $(BUILD_PACKAGES)
	@$(MAKE) -s $(VENV)/.runtime

# To measure beside, and to read what hafw exports. One after the other, because each may have to update apt's lists.
PEERS := conntrackd nfdump prometheus bird2+ frr+ keepalived+ pmacct+
peers: $(VENV)/.created
	@command -v apt-get >/dev/null || { echo "Without apt, tests that use these Debian packages cannot run: $(PEERS:+=)" >&2; exit 0; }; \
	for peer in $(PEERS:+=); do $(MAKE) $(VENV)/.$$peer || exit; done
# Debian 13 has promtool in a package of its own.
$(VENV)/.prometheus: EXTRA = $$(apt-cache pkgnames promtool)
$(addprefix $(VENV)/.,$(PEERS:+=)): $(VENV)/.%: $(VENV)/.created
	@debian/packages unpack $(VENV)/$* $(filter $* $*+,$(PEERS)) $(EXTRA)
	@touch $@

# The programs that the manual shows. Only fetched: the tests install them in copies of this machine, which may lack systemd.
PROGRAMS := bind9 bird2 busybox charon-systemd ddclient dhcpcd-base dnsmasq frr haproxy isc-dhcp-server kea-dhcp4-server libcharon-extra-plugins libstrongswan-standard-plugins openvpn radvd strongswan-swanctl tayga unbound
$(VENV)/.programs: $(VENV)/.created Makefile
	@debian/packages download $(VENV)/programs $(PROGRAMS:=+) $(if $(wildcard /lib/systemd/systemd),,systemd+)
	@touch $@
# Only unpacked, because installing it would start its daemons.
$(VENV)/.openvswitch: $(VENV)/.created
	@debian/packages unpack $(VENV)/openvswitch-switch openvswitch-switch+ openvswitch-common
	@touch $@
build/suricata/.installed: tests/suricata
	debian/packages install debootstrap
	tests/suricata
build/dhcpcd/dhcpcd: tests/dhcpcd
	$<

# Sphinx, Ansible and Schemathesis have environments of their own.
build/%-venv/.installed: requirements/%.txt | debian
	$(PYTHON) -m venv --clear $(@D)
	$(@D)/bin/pip install --quiet --disable-pip-version-check --require-hashes --only-binary :all: -r $<
	@touch $@

check: install ## format, lint, layers, types
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/lint-imports --no-cache --no-logo
	$(BIN)/mypy
format: install ## format and fix
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .
docs: build/docs-venv/.installed ## the manual as a site, build/manual/index.html
	rm -rf build/manual build/doctrees  # Or only the pages that changed would be checked.
	build/docs-venv/bin/sphinx-build --quiet --fail-on-warning --conf-dir docs --doctree-dir build/doctrees . build/manual

# The tiers of CI, or of a PART of the gate (docs/internals/testing.md). A part need not have tests in each: pytest then exits with 5.
PART := ci
MAKE_ALL := env MAKEFLAGS= make --no-print-directory --keep-going
LABS := $(addprefix tests/,ansible browser integration packaging)
runs = -m "runs(part='$(PART)', tier='$(1)')"
marked = $(call runs,$(1)) $$(grep -rlF --include='test_*.py' pytest.mark.$(1) $(LABS) | sort)
workers = $(BIN)/pytest --tx '$(1)*popen//python=tests/world' --dist $(2) --no-loadscope-reorder
TIER_quick = $(call workers,3,loadfile) $(call marked,quick) tests/simulation tests/unit
TIER_smoke = tests/world -m pytest $(call marked,smoke)
TIER_computing = tests/idle $(call workers,2,loadfile) $(call runs,system) --timeout 3600 tests/fuzz tests/simulation
TIER_slow = tests/world -m pytest $(call runs,system) tests/unit
TIER_online = tests/world --online -m pytest $(call marked,online)
TIER_parallel = $(call workers,3,loadgroup) $(call runs,system) $(LABS)
TIER_timed = $(call workers,2,loadgroup) $(call marked,timed)
TIER_alone = tests/world --online -m pytest $(call marked,alone)
tier-%:
	$(TIER_$*) --quiet --durations 10 $(if $(filter-out ci,$(PART)),|| [ $$? = 5 ])
tiers-shared:
	@$(MAKE_ALL) -j2 --output-sync tier-parallel tier-slow tier-online
tiers-in-front:
	@$(MAKE_ALL) -j1 tiers-shared tier-timed
tiers-but-alone:
	@$(MAKE_ALL) -j2 --output-sync tier-computing tiers-in-front

test: install ## unit tests, simulations, quick kernel tests and one lab (5 minutes)
	@$(MAKE_ALL) tier-quick tier-smoke
test-system: install-ci ## the other tests that CI runs
	@$(MAKE_ALL) tiers-but-alone tier-alone
planted-test: install ## require that a test of CI catches each planted mistake
	$(BIN)/python -m tests.planted
model-test: install ## try the policy's model with 1,000 random policies for each trial (SEED= COUNT=)
	$(foreach trial,holes refusals kernel,tests/world -m tests.fuzz.policy_model $(trial) --seed $(or $(SEED),0) --count $(or $(COUNT),1000) &&) true
api-fuzz: install build/schemathesis-venv/.installed
	$(BIN)/python -m tests.fuzz.http_api build/schemathesis-venv/bin/st --max-examples $(or $(EXAMPLES),100) $(if $(SEED),--seed $(SEED))
SITE = tests/world -m tests.site.main $(if $(ROUTED),--routed) $(if $(PROVIDER),--provider) $(if $(DHCP),--dhcp) $(if $(DEVICES),--devices)
site-test: install $(VENV)/.programs ## random features, operations and faults on a site (SEED=)
	$(SITE) $(if $(SEED),--seed $(SEED)) $(if $(SEEDS),--seeds $(SEEDS)) $(if $(STEPS),--steps $(STEPS)) $(if $(PLAN),--plan '$(PLAN)') \
	  $(if $(SHRINK),--shrink $(SHRINK)) $(if $(REVERT),--revert $(REVERT)) $(if $(NAME),--name $(NAME))
site-seeds: install $(VENV)/.programs
	mkdir -p build/site-test
	seq $(or $(SEED),1) inf | head -n $(or $(SEEDS),200) | xargs -P $(or $(JOBS),$$(nproc)) -I@ sh -c \
	  '$(SITE) --seed @ --shrink 0 >build/site-test/seed-@.log 2>&1 && echo seed @ passed || ! echo seed @ FAILED'

# A file for each block that has passed, until a source changes. Five of nine lease schedules have setup's configuration.
BLOCKS := $(addprefix build/schedules/,$(shell seq -f lease-%.0f 0 10000 999999) $(shell seq -f pledges-%.0f 0 1000 29999))
$(BLOCKS): build/schedules/%: requirements/dev.txt $(wildcard cluster/lease/*.py cluster/native/renewer.pxi tests/simulation/*.py) | install
	$(BIN)/pytest -q 'tests/simulation/test_$(subst -,.py::test_many_more_schedules[,$*)]'
	@mkdir -p $(@D) && touch $@
schedules: $(BLOCKS) ## the long simulations; resumes

# If the machine pauses, `drill run` repeats the drill. TIMERS='--heartbeat-ms 50 --lease-ms 250' fixes the timers.
DRILL = $(BIN)/hafwctl drill run $(TIMERS)
drill: install-lab ## the main drills in a lab (drill-all: every one, 8 minutes)
	$(DRILL) power-cut freeze kill there-and-back
drill-all: install-lab
	$(DRILL) all
drill-slow-path: install-lab build/slow-path/cluster.yaml
	$(DRILL) all --lab-config build/slow-path/cluster.yaml
drill-frr drill-bird: drill-%: install
	$(DRILL) all --routed --routing $*
	$(DRILL) planned-move drain rolling-restart --routed --routing $*
build/slow-path/cluster.yaml: hafw/lab/cluster.yaml hafw/lab/policy.yaml
	mkdir -p $(@D) && cp hafw/lab/policy.yaml $(@D)
	{ cat $<; echo 'fast_path: {enabled: false}'; } >$@
compose-drill: install ## build, drill and remove the cluster of docker-compose.yml
	tests/compose

# Debian 13 machines. GRUB lies in the disk, so none needs to be on this machine.
box: build/box/disk.qcow2 ## a Debian 13 for `vagrant up` with libvirt
build/box/disk.qcow2: vagrant/box
	debian/packages install debootstrap e2fsprogs fdisk grub-common grub-pc-bin libfaketime openssh-client qemu-system-x86 qemu-utils vagrant
	vagrant/box
package-for-vm: install-ci box
	tests/vm/package
vm-%: package-for-vm ## tests/vm/test_NAME.py, in virtual machines
	$(if $(filter arm64,$*),tests/vm/arm64)
	tests/world -m pytest -sv --maxfail=3 --durations=0 tests/vm/test_$(subst -,_,$*).py
vm-test: vm-debian-13 vm-ipsec-balance
	cd vagrant && vagrant validate --ignore-provider
# Not libvirt-daemon-system, which would start a daemon on this machine. Debian 13 has a package for each driver.
vagrant-drill: package-for-vm
	debian/packages install vagrant-libvirt libvirt-clients libvirt-daemon \
	  $$(apt-cache pkgnames libvirt-daemon-driver- | grep -E 'driver-(interface|network|qemu|storage)$$')
	tests/world -m tests.vm.vagrant_drill

# Some get private namespaces. Some of the others must raise nf_conntrack_max, which only the machine's own can.
BENCH_PYTHON := $(BIN)/python
bench-compilers bench-leases bench-provider bench-pppoe: BENCH_PYTHON := tests/world
bench-provider: $(VENV)/.programs
bench-balance: build/suricata/.installed
bench-pppoe: package-for-vm
bench-peers: build/debian/sid-keepalived/usr/sbin/keepalived
build/debian/sid-keepalived/usr/sbin/keepalived:
	debian/inside sid-keepalived sh -ec 'debian/packages install keepalived; cp /etc/keepalived/*.config-opts /usr/sbin'
bench-%: install ## the benchmark tests/bench/NAME.py (ARGS=--help)
	$(BENCH_PYTHON) -m tests.bench $* $(ARGS)

# The release gate. Each target is small, so that it is cheap to repeat, and each lab has private namespaces.
VERSION = $(patsubst %.dev,%,$(file <hafw/VERSION))
GATE_TESTS := $(addprefix gate-,upgrade lab setup traffic daemons providers last-gateway generations faults revisions lossless features policy ansible churn overload)
$(GATE_TESTS): gate-%: install-system
	@$(MAKE_ALL) PART=$* tier-parallel tier-timed tier-alone
site-plan/%: install $(VENV)/.programs
	$(SITE) --name $* --shrink 0
gate-providers: build/dhcpcd/dhcpcd
gate-lab: $(VENV)/.openvswitch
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
	tests/world --online -m pytest -v -m "runs(part='install')" tests/platforms
build/vm/.released: dist/release/SHA256SUMS build/box/disk.qcow2 $(wildcard build/vm/hafw.deb)
	tests/vm/package dist/release/apt/pool/hafw_*+deb13_*.deb
	@touch $@
gate-vm-cluster gate-vm-ipsec gate-vm-fast-path: gate-%: install
	flock build/vm.lock $(MAKE) build/vm/.released
	tests/world -m pytest -svx --durations=0 -m "runs(part='$*')" tests/vm

# The timers are given, so that a pause cannot lengthen them. 1, 2 and 3 each take every third drill of `drill run all`.
GATE_TIMERS := --heartbeat-ms 50 --lease-ms 250
GATE_DRILL := tests/world $(BIN)/hafwctl drill run
gate-drills-1 gate-drills-2 gate-drills-3: gate-drills-%: install
	names=$$($(BIN)/python -c 'from hafw.lab.drills.catalogue import plan_drills; print(*list(dict(plan_drills(["all"], None, 1)))[$* - 1::3])') \
	  && $(GATE_DRILL) $(GATE_TIMERS) $$names
DRILLS_planned := $(GATE_DRILL) $(GATE_TIMERS) planned-move drain rolling-restart
DRILLS_default-lease := $(GATE_DRILL) --heartbeat-ms 20 --lease-ms 100 power-cut --variant restart
DRILLS_frr := $(GATE_DRILL) $(GATE_TIMERS) power-cut planned-move small-loss --routed --routing frr
DRILLS_bird := $(GATE_DRILL) $(GATE_TIMERS) power-cut planned-move small-loss --routed --routing bird
DRILLS_slow-path := $(GATE_DRILL) $(GATE_TIMERS) power-cut planned-move --lab-config build/slow-path/cluster.yaml
DRILLS_balance-2 := tests/world -m tests.bench balance-drills $(GATE_TIMERS) director-cut drain --gateways 2 --flows 2000
DRILLS_balance-3 := tests/world -m tests.bench balance-drills $(GATE_TIMERS) owner-cut --gateways 3
gate-drills-%: install build/slow-path/cluster.yaml
	$(or $(DRILLS_$*),$(error there is no target $@))

# A target of the gate or the soak runs until it has a result, and again only if REPEAT names it.
RELEASE := build/release/$(VERSION)
SIDE_BY_SIDE = release planted-test gate-api $(addprefix site-plan/,$(or $(shell $(BIN)/python -m tests.site.gate),$(error no site plans)))
RELEASE_TARGETS = $(or $(TARGETS),gate-schedules $(SIDE_BY_SIDE) $(GATE_TESTS) \
  $(addprefix gate-drills-,1 2 3 planned default-lease frr bird slow-path balance-2 balance-3) \
  gate-install gate-vm-cluster gate-vm-ipsec gate-vm-fast-path)
results = $(patsubst %,$(1)/%.result,$(2))
$(RELEASE)/%.result:
	@tests/record $@ $(if $(filter gate-schedules,$*),tests/idle) make $*
release-in-front:
	@$(MAKE_ALL) -s -j3 Makefile $(call results,$(RELEASE),$(filter $(SIDE_BY_SIDE),$(RELEASE_TARGETS)))
	@$(MAKE_ALL) -s Makefile $(call results,$(RELEASE),$(filter-out gate-schedules,$(RELEASE_TARGETS)))
test-release: install-system ## the release gate, three to four hours; resumes
	@rm -f $(call results,$(RELEASE),$(REPEAT))
	@$(MAKE_ALL) -j2 $(call results,$(RELEASE),$(filter gate-schedules,$(RELEASE_TARGETS))) release-in-front
	@tests/results $(RELEASE) $(RELEASE_TARGETS)

SOAK := build/soak/$(or $(ROUND),0)
SOAK_TESTS := -m "runs(part='soak')" -k "not many_more_schedules" --ignore=tests/platforms --ignore=tests/vm
SOAK_TARGETS = $(or $(TARGETS),$(shell $(BIN)/pytest --collect-only -qq $(SOAK_TESTS) | sed -n 's|^tests\(.*\)[.]py: [0-9]*$$|soak\1|p') \
  $(addprefix soak-site/,$(shell seq 0 63)) api-fuzz model-test lowest-test platform-test drill-slow-path drill-frr drill-bird \
  bench-balance-drills bench-shard-drills compose-drill vagrant-drill \
  $(addprefix vm-,paused-guest pppoe ipsec-recipe helpers iptables-rows apparmor vrf vlan shaping checkout test arm64) schedules)
soak/%: install-system
	tests/world --online -m pytest $(SOAK_TESTS) tests/$*.py
# Each of 64 targets runs three seeds, and others in another ROUND. Every fourth has routed segments.
soak-site/%:
	$(MAKE) site-seeds SEED=$$((($(or $(ROUND),0) * 64 + $*) * 3 + 1)) SEEDS=3 JOBS=3 $$([ $$(($* % 4)) != 3 ] || echo ROUTED=1)
$(SOAK)/%.result:
	@tests/record $@ make $*
soak: install-system ## all that CI and the gate leave out (MINUTES=60); resumes
	@rm -f $(call results,$(SOAK),$(REPEAT))
	@timeout -s INT $(or $(MINUTES),60)m $(MAKE_ALL) -s $(call results,$(SOAK),$(SOAK_TARGETS)) & trap 'kill -INT $$!' INT TERM; wait
	@tests/results $(SOAK) $(SOAK_TARGETS) || [ $$? = 2 ]

wheel: install-build ## dist/hafw-*.whl (pure-wheel: without native modules, for a witness)
	$(BIN)/pip wheel --quiet --no-deps --no-build-isolation --wheel-dir dist .
pure-wheel: install-build
	rm -rf build/lib  # Or modules that are gone would be packaged.
	HAFW_SKIP_NATIVE=1 $(BIN)/pip wheel --quiet --no-deps --no-build-isolation --wheel-dir dist .
deb: install-build ## dist/hafw_*.deb, for this release of Debian and this architecture
	rm -rf build/deb build/lib*  # Or modules that are gone would be packaged.
	$(BIN)/pip wheel --quiet --no-deps --no-build-isolation --wheel-dir build/deb .
	$(BIN)/python debian/build.py build/deb/hafw-*.whl
release: install-build ## dist/release: sdist, wheels, witness images and an apt repository
	$(BIN)/python debian/release.py
sign-release: ## sign dist/release with a GnuPG key of yours (KEY=)
	$(BIN)/python debian/release.py --sign '$(KEY)'
platform-test: install release
	debian/packages install gpg gpg-agent
	tests/world --online -m pytest -v tests/platforms
LOWEST = $(shell sed -nE '/^dependencies/,/^]/s/ *"([^>]+)>=([0-9.]+).*/\1==\2/p' pyproject.toml)
lowest-test:
	debian/inside --fresh trixie-lowest sh -ec 'make install; $(BIN)/pip install --quiet $(LOWEST)'
	debian/inside --offline trixie-lowest make test
clean:
	rm -rf $(VENV) build dist *.egg-info sync/native/*.so cluster/native/*.so hafw/kernel/bpf_objects .pytest_cache .mypy_cache .ruff_cache .hypothesis
