"""Test which double answers the ARP checker attributes to a queue, and which to a split brain."""

from hafw.lab.checkers.arp import ArpAnswer, late_answers

MS = 1_000_000


def prompt(gateway, numbers, lag_ms=0):
    """Return answers that each follow their request by `lag_ms`."""
    return [ArpAnswer((seq + lag_ms) * MS + gateway, gateway, seq) for seq in numbers]


def burst(gateway, numbers, at_ms):
    """Return answers that all leave at one moment."""
    return [ArpAnswer(at_ms * MS - 1000 + seq, gateway, seq) for seq in numbers]


def test_the_requests_that_waited_for_a_takeover_are_late():
    answers = prompt(0, range(200)) + burst(1, range(21, 240), 240) + prompt(1, range(240, 300))
    assert late_answers(answers) == set(range(21, 200))
    assert late_answers(answers + prompt(0, range(340, 400))) == set(range(21, 200))


def test_no_answer_of_an_overlap_is_late():
    assert not late_answers(prompt(0, range(200)) + prompt(1, range(100, 300)))
    assert not late_answers(prompt(0, range(200)) + prompt(1, range(199, 300)))


def test_a_slow_gateway_does_not_hide_an_overlap():
    assert not late_answers(prompt(0, range(200)) + prompt(1, range(50, 150), lag_ms=5))
    assert not late_answers(prompt(0, range(200)) + burst(1, range(50, 150), 150))


def test_two_slow_gateways_do_not_hide_an_overlap():
    answers = []
    for start in range(0, 200, 20):
        numbers = range(start, start + 20)
        answers += burst(0, numbers, start + 20) + burst(1, numbers, start + 30)
    assert not late_answers(answers)


def test_an_overlap_before_a_takeover_counts_until_the_predecessor_is_silent():
    answers = (
        prompt(0, range(200)) + burst(1, range(50, 100), 100) + burst(1, range(100, 240), 240)
    )
    assert late_answers(answers) == set(range(100, 200))
