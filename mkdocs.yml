# `./task docs` builds this site into site/.
site_name: cachegrid
site_description: One cache for all worker processes of a Python application, without a cache server.

# A dead link, a dead anchor or a page that is missing from `nav` fails the build.
strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
not_in_nav: internals/decisions/
exclude_docs: |
  hooks.py
  __pycache__/
hooks: [docs/hooks.py]

theme:
  name: material
  font: false
  features: [content.code.copy, navigation.footer, navigation.sections, search.highlight]

markdown_extensions:
  - admonition
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true}

plugins:
  - search
  - offline # works without a web server; search then loads one script from unpkg.com
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_options: {warnings: false} # an entry of Args may name several arguments
            docstring_section_style: list
            filters: ["!^_"]
            group_by_category: false
            heading_level: 2
            inherited_members: true
            merge_init_into_class: true
            separate_signature: true
            show_root_toc_entry: false
            show_signature_annotations: true
            show_source: false

nav:
  - Home: index.md
  - Get started:
      - quick_start.md
      - recipes.md
      - integrations.md
      - from_redis.md
      - From other libraries: from_cachetools_aiocache.md
      - testing.md
      - linearizability.md
  - Choose a set-up:
      - One host: siblings.md
      - several_hosts.md
      - kubernetes.md
  - Cache data:
      - decorator.md
      - values.md
      - operations.md
      - policies.md
      - near_cache.md
      - collections.md
      - queries.md
      - Stores: stores.md
  - Coordinate processes:
      - locks.md
      - consistent.md
      - topics.md
      - events.md
  - Durable work:
      - Background jobs: jobs.md
      - workers.md
      - workflows.md
      - operating_jobs.md
      - jobs_on_hosts.md
      - placing_tasks.md
      - job_guarantees.md
      - From other job runners: from_job_runners.md
  - Run in production:
      - Deploys: deploys.md
      - Dashboard: dashboard.md
      - Metrics and traces: metrics.md
      - security.md
      - Discovery: discovery.md
      - client.md
      - consensus.md
      - approval.md
      - resp.md
      - redis_adapter.md
      - performance.md
  - Look up:
      - modes.md
      - guarantees.md
      - API reference: [api/cache.md, api/cluster.md, api/durable.md, api/testing.md]
      - CHANGELOG.md
  - Internals:
      - Overview and decisions: internals/index.md
      - ARCHITECTURE.md
      - CONTRIBUTING.md
      - internals/store.md
      - internals/cluster.md
      - internals/storage.md
      - internals/campaigns.md
      - internals/mutations.md
      - internals/membership.md
      - internals/consensus-rows.md
      - internals/durable_rows.md
      - internals/olric-comparison.md
      - benchmarks/README.md
