# The documentation as a web site: `make docs`. The pages are plain Markdown, so they can be read without it.
site_name: raftkv
site_description: A durable, linearizable key-value store that any Redis client can talk to
# Links name files, so the site also works without a web server.
use_directory_urls: false

theme:
  font: false  # no requests to other hosts
  features: [navigation.sections, navigation.footer, content.code.copy]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}

nav:
  - Overview: index.md
  - Start:
      - start/first-cluster.md
      - start/clients.md
      - start/sentinel.md
      - start/http.md
  - Use:
      - use/consistency.md
      - use/expiry.md
      - use/collections.md
      - use/transactions.md
      - use/streams.md
      - use/bits.md
      - use/geo-and-sort.md
      - use/pubsub.md
      - use/notifications.md
      - use/caching.md
      - use/dump.md
      - use/applications.md
  - Library:
      - library/quick-start.md
      - library/states.md
      - library/examples.md
      - library/running.md
      - library/bytes.md
      - library/testing.md
      - library/storage.md
      - library/networks.md
      - library/redis-commands.md
  - Run:
      - run/install.md
      - run/sizing.md
      - run/firewall.md
      - run/configuration.md
      - run/security.md
      - run/certificates.md
      - run/users.md
      - run/members.md
      - run/backup.md
      - run/upgrade.md
      - run/monitoring.md
      - run/console.md
      - run/logs.md
      - run/troubleshooting.md
  - Reference:
      - commands.md
      - reference/limits.md
      - reference/metrics.md
      - reference/command-line.md
      - reference/lua.md
      - reference/files.md
      - reference/peer-protocol.md
  - Inside:
      - inside/how-it-works.md
      - inside/verification.md
      - inside/performance.md
