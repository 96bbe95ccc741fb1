# Publishes the documentation site to GitHub Pages. CONTRIBUTING.md describes the setup.
name: Documentation

on:
  push:
    branches: [main]
  workflow_dispatch:

permissions:
  contents: read

# Let a running deployment finish, so that an older site never replaces a newer one.
concurrency:
  group: pages
  cancel-in-progress: false

jobs:
  build:
    runs-on: ubuntu-latest
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: make docs
      - uses: actions/upload-pages-artifact@v4
        with:
          path: site

  # This job can publish, so it runs none of the project's code or dependencies.
  publish:
    needs: build
    runs-on: ubuntu-latest
    timeout-minutes: 10
    environment:
      name: github-pages
      url: ${{ steps.deployment.outputs.page_url }}
    permissions:
      pages: write
      id-token: write # to prove that this workflow made the deployment
    steps:
      - id: deployment
        uses: actions/deploy-pages@v4
