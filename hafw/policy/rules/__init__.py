"""What the rules of a policy become: its filter chains (`filter`), a rule by itself (`rule`), many
like ones as a map (`merged`), and what passes without an entry (`untracked`)."""
