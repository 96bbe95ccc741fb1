# Publishes a release when a version tag is pushed. CONTRIBUTING.md describes the setup.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/test.yml

  build:
    runs-on: ubuntu-latest # Includes Helm.
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - name: Check that the tag matches the version
        run: python -c 'import os, raftsql; assert os.environ["GITHUB_REF_NAME"] == f"v{raftsql.__version__}"'
      - run: make release REPOSITORY="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
      - uses: actions/upload-artifact@v5
        with:
          name: dist
          path: dist
      - uses: actions/upload-artifact@v5
        with:
          name: chart
          path: build/chart

  # This job can publish, so it runs none of the project's code or dependencies.
  publish:
    needs: [test, build]
    runs-on: ubuntu-latest
    timeout-minutes: 10
    environment: release
    permissions:
      contents: write # to create the GitHub release
      id-token: write # for trusted publishing
    steps:
      - uses: actions/download-artifact@v6
        with:
          name: dist
          path: dist
      - uses: actions/download-artifact@v6
        with:
          name: chart
          path: chart
      - uses: pypa/gh-action-pypi-publish@release/v1
      - run: gh release create "$GITHUB_REF_NAME" dist/*.whl dist/*.tar.gz chart/*.tgz --repo "$GITHUB_REPOSITORY" --verify-tag --generate-notes
        env:
          GH_TOKEN: ${{ github.token }}
