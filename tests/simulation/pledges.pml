/* Pledged votes among two gateways and a witness (ADR 0014, cluster/lease/pledges.py).
 *
 * The model checks that the two gateways never hold the lease at once. It leaves out all policy:
 * any node may pledge at any time, and a gateway may count a pledge or end its term at any time.
 *
 * Network: a node may act on anything that a peer has ever shown, or on nothing. That covers
 *   partitions in one or both directions, and lost, late, repeated and reordered heartbeats.
 * Crash: a node falls back to its disk at any step. Its gate stays open until the lease ends.
 * Time: a grant outlasts the lease that rests on it, also across a restart (ADR 0005). A set bit in
 *   `votes` is a grant that a gateway can still use, and it expires at any step.
 *
 * -DMISTAKE=N breaks one rule. tests/simulation/test_pledge_model.py runs all variants.
 */

#ifndef MISTAKE
#define MISTAKE 0
#endif
#ifndef TERMS
#define TERMS 2
#endif

#define NOBODY 3
#define BIT(n) (1 << (n))
#define PLEDGE(g, t) BIT((g) * TERMS + (t))
#define GRANTS(n, g) (votes[g] & BIT(n))
#define MAJORITY(g) (votes[g] == 3 || votes[g] >= 5)
#define ACTIVE(g) (MAJORITY(g) || alone[g])

/* Gateways, which are nodes 0 and 1. */
byte votes[2];
bool alone[2];          /* A lease runs that rests on the gateway's own vote only. */
bool sole[2], disk_sole[2];
byte term[2], disk_term[2], shown_term[2];
bool reserve[2];        /* The gateway counted a pledge in the term before, and may go back to it. */
bool goes_back[2];      /* A write of the earlier term is pending. */

/* Voters. */
byte to[3] = NOBODY, disk_to[3] = NOBODY;
byte to_term[3], disk_to_term[3];
byte shown[3];          /* Every pledge that the node has ever shown. */
bool with_gateway[3];   /* The node's grant to itself ends with that of its pledge's gateway. */

inline expire(n, g) {
    votes[g] = votes[g] & ~BIT(n);
    if
    :: n == g -> alone[g] = false; with_gateway[g] = false
    :: n == 1 - g && with_gateway[g] ->
        votes[g] = votes[g] & ~BIT(g); alone[g] = false; with_gateway[g] = false
    :: else
    fi
}

/* What voter n and gateway g do with each other. */
proctype pair(byte n; byte g) {
    do
    /* Rule 1. */
    :: d_step { !GRANTS(n, 1 - g) && (to[n] == NOBODY || to[n] == g || MISTAKE == 1) ->
        votes[g] = votes[g] | BIT(n);
        with_gateway[n] = false }
    :: d_step { n == g && to[n] == 1 - g && !GRANTS(n, 1 - g) && !GRANTS(n, g) &&
                (GRANTS(1 - g, g) || MISTAKE == 2) ->
        votes[g] = votes[g] | BIT(n);
        with_gateway[n] = true }
    :: d_step { GRANTS(n, g) -> expire(n, g) }
    /* Rule 2. The term may come from an old heartbeat. */
    :: atomic { n != g && to[n] == NOBODY && disk_to[n] == NOBODY && (n == 2 || !(sole[n] || reserve[n])) ->
        to[n] = g;
        to_term[n] = 0;
        do
        :: to_term[n] < shown_term[g] && to_term[n] < TERMS - 1 -> to_term[n]++
        :: break
        od;
        if
        :: MISTAKE != 3 -> disk_to[n] = g; disk_to_term[n] = to_term[n]
        :: else
        fi }
    :: d_step { to[n] == g && (!GRANTS(n, 1 - g) || with_gateway[n] || MISTAKE == 4) ->
        shown[n] = shown[n] | PLEDGE(g, to_term[n]) }
    /* Rule 3. */
    :: d_step { to[g] == NOBODY && (term[g] < TERMS || MISTAKE == 5) &&
                (shown[n] & PLEDGE(g, (MISTAKE == 5 -> 0 : term[g]))) ->
        sole[g] = true }
    /* Rule 4, for the voter. Its disk follows later. */
    :: d_step { to[n] == g && (shown_term[g] > to_term[n] || MISTAKE == 6) ->
        to[n] = NOBODY; to_term[n] = 0 }
    od
}

proctype gateway(byte g) {
    do
    :: d_step { sole[g] && !GRANTS(g, 1 - g) ->
        votes[g] = votes[g] | BIT(g); alone[g] = true; with_gateway[g] = false }
    :: d_step { sole[g] && disk_term[g] == term[g] -> disk_sole[g] = true }
    /* Rule 4: store the next term, stop counting, wait, and show the term. */
    :: d_step { disk_term[g] == term[g] && term[g] < TERMS ->
        disk_term[g]++; disk_sole[g] = false }
    :: d_step { (disk_term[g] > term[g] && (!goes_back[g] || MISTAKE == 10)) ||
                (MISTAKE == 7 && term[g] < TERMS) ->
        term[g]++; reserve[g] = sole[g]; sole[g] = false }
    :: d_step { shown_term[g] < term[g] && (!alone[g] || MISTAKE == 8) ->
        shown_term[g] = term[g]; reserve[g] = reserve[g] && MISTAKE == 9 }
    /* Rule 4: go back to the earlier term instead of showing the next. The disk follows later. */
    :: d_step { reserve[g] && term[g] == disk_term[g] && !goes_back[g] ->
        term[g]--; sole[g] = true; reserve[g] = false; goes_back[g] = true }
    :: d_step { goes_back[g] -> disk_term[g]--; disk_sole[g] = true; goes_back[g] = false }
    /* The lease that was held alone ends, while a majority may have renewed it. */
    :: d_step { alone[g] -> alone[g] = false }
    od
}

proctype machine(byte n) {
    do
    :: d_step { to[n] == NOBODY -> disk_to[n] = NOBODY; disk_to_term[n] = 0 }
    :: d_step { /* A crash. */
        to[n] = disk_to[n];
        to_term[n] = disk_to_term[n];
        if
        :: n < 2 ->
            sole[n] = disk_sole[n]; term[n] = disk_term[n];
            reserve[n] = false; goes_back[n] = false
        :: else
        fi }
    od
}

init {
    atomic {
        run gateway(0); run gateway(1);
        run machine(0); run machine(1); run machine(2);
        run pair(0, 0); run pair(1, 0); run pair(2, 0);
        run pair(0, 1); run pair(1, 1); run pair(2, 1)
    }
    ACTIVE(0) && ACTIVE(1);
    assert(false)
}
