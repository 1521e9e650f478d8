# Style and compatibility rules of the public interface. `proto/generate.sh --check` runs the linter where buf is installed.
# `make proto-breaking` compares the protocol with that of each release in tests/compatibility/releases, except for
# what `breaking.py` lists as removed on purpose.
version: v2
lint:
  use:
    - STANDARD
    - COMMENTS
breaking:
  use:
    # This also protects the code that users generate. WIRE and WIRE_JSON would even allow an RPC to be removed.
    - FILE
