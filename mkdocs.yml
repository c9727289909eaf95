# The documentation as a web site: `make docs`. The pages are plain Markdown, so they can be read without it.
site_name: raftkv
site_description: A durable, strongly consistent key-value store that speaks the Redis protocol
# Links name files, so the site also works without a web server.
use_directory_urls: false

theme:
  font: false  # no requests to other hosts
  features: [navigation.sections, navigation.footer, content.code.copy]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}
extra_css: [site.css]

nav:
  - Overview: index.md
  - Get started:
      - start/quick-start.md
      - start/clients.md
      - start/switch.md
  - Develop:
      - use/guarantees.md
      - use/recipes.md
      - use/feeds.md
      - use/bloom-filters.md
      - use/search.md
      - use/differences.md
      - use/applications.md
      - use/shards.md
      - use/http-api.md
      - use/testing.md
      - use/python-commands.md
  - Operate:
      - operate/production-checklist.md
      - operate/install.md
      - operate/sizing.md
      - operate/systemd.md
      - operate/kubernetes.md
      - operate/docker.md
      - operate/security.md
      - operate/users.md
      - operate/tls.md
      - operate/members.md
      - operate/rolling-upgrades.md
      - operate/upgrade-from-0.2.md
      - operate/upgrade-from-0.1.md
      - operate/backups.md
      - operate/disaster-recovery.md
      - operate/regions.md
      - operate/shards.md
      - operate/import.md
      - operate/export.md
      - operate/monitoring.md
      - operate/troubleshooting.md
      - operate/corruption.md
  - Library:
      - library/tutorial.md
      - library/running.md
      - library/upgrades.md
      - library/recovery.md
      - library/api.md
  - Reference:
      - reference/commands.md
      - reference/configuration.md
      - reference/cli.md
      - reference/limits.md
      - reference/consistency.md
      - reference/resources.md
      - reference/metrics.md
      - reference/status-and-logs.md
      - reference/formats.md
      - reference/stability.md
  - Internals:
      - internals/architecture.md
      - internals/decisions.md
      - internals/shards.md
      - internals/sharded-feeds.md
      - internals/backups.md
      - internals/compiled.md
      - internals/verification.md
      - internals/performance.md
      - internals/fault-table.md
