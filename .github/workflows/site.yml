name: Site

# Publishes the manual of main at /, and each release's manual at /vX.Y.Z/.
on:
  push:
    branches: [main]
  # GitHub Pages accepts deployments only from the default branch, so a tag can't be the trigger.
  workflow_run:
    workflows: [Release]
    types: [completed]
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: site

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          ref: main
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - name: Build main and the releases that have a site
        run: |
          make site
          mv bin/site "$RUNNER_TEMP/pages"
          for tag in $(git tag --list 'v[0-9]*'); do
            git switch --quiet --detach "$tag"
            if [[ -f cmd/packaging/site/build.py ]]; then
              make site SITE_REF="$tag"
              mv bin/site "$RUNNER_TEMP/pages/$tag"
            fi
          done
      - uses: actions/upload-pages-artifact@v4
        with:
          path: ${{ runner.temp }}/pages

  deploy:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      id-token: write
      pages: write
    environment:
      name: github-pages
      url: ${{ steps.pages.outputs.page_url }}
    steps:
      - id: pages
        uses: actions/deploy-pages@v4
