# Run by "make vet". Every exception has its reason beside it.
version: "2"

run:
  tests: false # tests attack the product on purpose
  allow-parallel-runners: true

linters:
  default: none
  enable:
    - bodyclose # an HTTP response that keeps its connection
    - errorlint # an error that is compared or formatted so that wrapping is lost
    - gosec # security
    - ineffassign # a value that is never read
    - misspell
    - staticcheck # bugs
    - unconvert
    - unused

  settings:
    staticcheck:
      checks: [SA*] # not its rules of style: our errors may begin with "PostgreSQL" or "Consul"
    gosec:
      excludes:
        # Unchecked errors. These are calls such as Close on a path that has failed already.
        - G104
        # Integer conversions. Ours are of LSNs, timelines, ports and sizes. None gives an index or
        # the size of an allocation.
        - G115
        # Files opened by a variable name. Every path derives from understudy.yaml or from --root.
        # Names from other hosts pass divergence.CheckID or filesync/tree.
        - G304
      config:
        G301: "0755" # the daemons run as several users, and secrets have modes of their own
        G302: "0660" # the group understudy shares the log and the exports

  exclusions:
    rules:
      # Test tools, dev mode and the example. None of them runs on a member of a real cluster.
      - path: ^(dev|docs|example|test)/
        linters: [gosec]
      - path: ^(haproxy/haproxytest|packaging/generate|pgrepl/pgtest|registry/registrytest)/
        linters: [gosec]
      # InsecureSkipVerify. VerifyConnection verifies instead, because the CAs change at run time.
      - path: ^(certs|filesync)/tls\.go$
        text: ^G402
      # math/rand. The IDs of a folder and its marker, and the jitter of a timer are no secrets.
      - path: ^(filesync/(folder|marker)|watcher/watcher)\.go$
        text: ^G404
      # Runs PostgreSQL's programs from postgres.bin_dir, without a shell.
      - path: ^internal/command/command\.go$
        text: ^G204
      # x/sys/unix has Landlock's structures, but not its system calls.
      - path: ^internal/command/landlock\.go$
        text: ^G103
      # The path of its own cgroup comes from the kernel.
      - path: ^jobrunner/executor/cgroup\.go$
        text: ^G703
      # A directory that PostgreSQL's user must pass through.
      - path: ^backup/restore/extract\.go$
        text: ^G302
      # Runs the commands of checks and jobs from understudy.yaml, which belongs to root.
      - path: ^(checkrunner/probe/command|jobrunner/executor/attempt)\.go$
        text: ^G(204|702)
      # Runs the hooks of root's understudy.yaml, and the commands that remote.Find allows.
      - path: ^monitor/(channel/hook|remote/run)\.go$
        text: ^G(204|702)
      # Runs docker with the IDs that it has listed, without a shell.
      - path: ^services/docker\.go$
        text: ^G204
      # Runs address_command of root's understudy.yaml, without a shell.
      - path: ^address/command\.go$
        text: ^G204

issues:
  max-issues-per-linter: 0
  max-same-issues: 0
