# An inventory for raftsql.yml. See docs/operations/deployment.md.
raftsql:
  # Clients and other nodes connect to these names. If SSH needs another one, set ansible_host.
  hosts:
    10.0.0.1:
      # raftsql_host_settings: {priority: 1} # Leads whenever it can. See docs/operations/regions.md.
    10.0.0.2:
    10.0.0.3:
    # 10.1.0.1:
    #   raftsql_host_settings: {learner: true} # Has all data, but doesn't vote.
  vars:
    ansible_user: root # Or a user who may run sudo.
    ansible_python_interpreter: /usr/bin/python3 # Before 2.22, Ansible doesn't run on Python 3.15.
    ansible_pipelining: true

    # The Python that the nodes run on.
    raftsql_python: /usr/local/bin/python3.15

    # The workstation's directory for the keys and passwords. Each cluster needs its own.
    raftsql_dir: ~/raftsql-cluster

    # If the hosts are names, only a server itself can read its metrics, unless you set this address.
    # raftsql_monitoring_listen: 0.0.0.0

    # Settings from docs/reference/configuration.md, such as `log_format: json`, other than those in vars.yml.
    raftsql_settings: {}
