# Everything a contributor types. Each target makes the virtual environment it needs.
PYTHON ?= python3
VENV ?= .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.stamp
SEEDS ?= 300
MINUTES ?= 60
DJANGO ?= 5.2.20
FLOODS := tests/security/test_frame_floods.py tests/security/test_grpc_floods.py

# Where this is set, Python compiles every module anew for every process: three times the start of a node.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: run test test-floods quick test-django django-source test-sqlalchemy test-sqlalchemy-blocking test-sqlalchemy-asyncio test-quickstarts form style types types-clients check simulate simulate-mutants fuzz fuzz-replicas fuzz-rights fuzz-cluster exactly-once faults faults-hunt soak stubs configuration release pictures docs bench bench-core clean
.DEFAULT_GOAL := check

# The group dev holds the group ecosystem too (SQLAlchemy, Alembic, pandas, Polars): most of a minute
# once. Python compiles what it imports; to compile all of it would take as long again.
$(STAMP): pyproject.toml
	$(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install --quiet --upgrade "pip>=25.1"
	$(BIN)/python -m pip install --quiet --no-compile --editable '.[all]' --group dev
	@touch $@

run: $(STAMP) ## a three-node cluster on this machine and a prompt
	$(BIN)/raftsql up --shell

# Many tests wait for clocks and disks: on two cores so many workers keep both busy.
test: $(STAMP) ## all tests except the floods
	$(BIN)/python -m pytest -q -n 6 --dist worksteal --cache-clear $(FLOODS:%=--ignore=%) || \
		{ [ $$? = 1 ] && $(BIN)/python -m tests.rerun; }

# These tests assert that there is no election, so nothing else may overload the machine meanwhile.
test-floods: $(STAMP) ## floods of hostile connections, frames and calls
	$(BIN)/python -m pytest -q $(FLOODS)

quick: $(STAMP) ## the tests that start no process and take less than half a second each
	$(BIN)/python -m pytest -q -n 3 --dist worksteal -m "not e2e and not long"

test-sqlalchemy: test-sqlalchemy-blocking test-sqlalchemy-asyncio ## SQLAlchemy's dialect suite on a cluster of three

test-sqlalchemy-blocking: $(STAMP)
	$(BIN)/python -m tests.sqlalchemy.suite

test-sqlalchemy-asyncio: $(STAMP)
	$(BIN)/python -m tests.sqlalchemy.suite --aio

test-django: django-source ## a core of Django's own tests on a cluster of three; LABELS=--all
	$(BIN)/python -m tests.django --source build/django-$(DJANGO) $(LABELS)

django-source: $(STAMP) build/django-$(DJANGO)

build/django-$(DJANGO): | $(STAMP)
	$(BIN)/python -m pip download --quiet --no-binary django --no-deps --dest build django==$(DJANGO)
	tar -xzf build/django-$(DJANGO).tar.gz -C build

test-quickstarts: $(STAMP) ## the programs of docs/guides/http.md, in TypeScript, Go and Rust
	QUICKSTARTS=all $(BIN)/python -m pytest -q tests/http/test_quickstarts.py

form: style types types-clients ## format, lint, layers, stubs and types

style: $(STAMP)
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	PYTHONPATH=.:driver:shell:proto $(BIN)/lint-imports --no-cache
	$(BIN)/python tools/genproto.py --check

types: $(STAMP)
	$(BIN)/mypy

# A client calls nothing that only Linux has. Each platform has a cache: they would undo each other's.
types-clients: $(STAMP)
	$(BIN)/mypy --platform darwin --cache-dir .mypy_cache/darwin driver shell

check: form ## form, and all but the long tests with processes: green before a commit
	$(BIN)/python -m pytest -q -n 3 --dist worksteal -m "not (e2e and long)"

simulate: $(STAMP) ## the Raft simulator, SEEDS=300
	$(BIN)/python -m tests.simulator --seeds $(SEEDS)

simulate-mutants: $(STAMP) ## every planted bug, and the seed that catches it
	$(BIN)/python -m tests.simulator --mutants

fuzz: fuzz-replicas fuzz-rights fuzz-cluster ## random SQL on two replicas, on killed nodes, and against rights, MINUTES=60 each

fuzz-replicas fuzz-rights fuzz-cluster: $(STAMP)
	$(BIN)/python -m tests.fuzz $(@:fuzz-%=%) $(or $(ROUNDS),--minutes $(MINUTES))

exactly-once: $(STAMP) ## lost answers and killed leaders under load, MINUTES=60
	$(BIN)/python -m tests.driver.exactly_once --minutes $(MINUTES)

faults: $(STAMP) ## real processes, real faults, checked histories, MINUTES=60
	$(BIN)/python -m tests.faults --mixed --minutes $(MINUTES) --report build/faults

faults-hunt: $(STAMP) ## the bugs planted into real nodes, and the seed that finds each
	$(BIN)/python -m tests.faults --hunt --weaker --jobs 2

soak: $(STAMP) ## steady load, and nothing grows, SOAK_MINUTES=30
	$(BIN)/python -m tests.faults.soak --minutes $(or $(SOAK_MINUTES),30) --json build/soak.json --plot build/soak.svg

stubs: $(STAMP) ## generate proto/raftsql_proto again
	$(BIN)/python tools/genproto.py

configuration: $(STAMP) ## write the tables of the documents that the code defines again
	PYTHONPATH=. $(BIN)/python tools/genconfig.py
	PYTHONPATH=. $(BIN)/python tools/gencomparison.py

release: $(STAMP) ## build the packages and try them in empty environments, REPOSITORY=https://… of the project
	@test -n "$(REPOSITORY)" || { echo "say where the project is published: make release REPOSITORY=https://…"; exit 2; }
	@git diff --quiet HEAD || { echo "commit first: a release is what its tag names"; exit 2; }
	rm -rf dist
	$(BIN)/python -m pip install --quiet --group release
	REPOSITORY="$(REPOSITORY)" $(BIN)/python -m build
	$(BIN)/twine check --strict dist/*
	$(BIN)/python -m pytest -q tests/installed.py
	@version=v$$($(BIN)/python -c "import raftsql; print(raftsql.__version__)") && echo "To publish it, type:" && \
		echo "  git tag $$version && git push origin $$version && $(BIN)/twine upload dist/*"

pictures: $(STAMP) ## record the README's program, and take the pictures of the console again
	$(BIN)/python tools/genrecording.py
	$(BIN)/python -m pytest -q tests/console/browser/test_looks.py --rewrite

docs: $(STAMP) ## the documentation as pages, in site/
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict --quiet

bench: $(STAMP) ## raftsql and its peers in one run; RQLITED=path, ONLY=writes,reads
	$(BIN)/python -m benchmarks $(if $(ONLY),--only $(ONLY)) $(if $(RQLITED),--rqlited $(RQLITED)) \
		--json benchmarks/results/bench.json --plots benchmarks/results

bench-core: $(STAMP) ## the Raft core alone, in memory
	$(BIN)/python -m benchmarks.core

clean:
	rm -rf $(VENV) site .mypy_cache .ruff_cache .pytest_cache .hypothesis
