# Values that raftsql.yml derives from the inventory.

clone: "{{ playbook_dir | dirname | dirname }}"
local: "{{ raftsql_dir | expanduser | realpath }}"
python: "{{ raftsql_python | default('python3.15') }}"

host: "{{ inventory_hostname | regex_replace('^(.*:.*)$', '[\\1]') }}"
addresses: >-
  {{ groups.raftsql | map('regex_replace', '^(.*:.*)$', '[\1]')
     | map('regex_replace', '$', ':4001') | list }}
location: >-
  {{ addresses[0] }}/?{{ 'host=' ~ addresses[1:] | join(',') ~ '&' if addresses[1:] else '' }}{{ tls }}
tls: "sslrootcert={{ local | urlencode }}/certs/ca.crt"

# A name is never bound, because a server may resolve its own name to 127.0.1.1.
bind: >-
  {{ raftsql_listen | default(inventory_hostname if inventory_hostname is search(':|^[0-9.]+$') else '0.0.0.0')
     | regex_replace('^([^[]*:.*)$', '[\1]') }}
# The monitoring port has no TLS and no login, so only the inventory can open it on all interfaces.
monitoring_bind: >-
  {{ raftsql_monitoring_listen | default('127.0.0.1' if bind in ['0.0.0.0', '[::]'] else bind)
     | regex_replace('^([^[]*:.*)$', '[\1]') }}

# Each release has its own virtual environment, so a running node's packages never change.
build: "{{ (wheel.files[0].checksum ~ lookup('file', clone ~ '/constraints.txt')) | hash('sha256') }}"
release: "/opt/raftsql-{{ ((build ~ python ~ interpreter.stdout_lines[-1]) | hash('sha256'))[:12] }}"

default_settings:
  data_dir: /var/lib/raftsql/data
  listen: "{{ bind }}:4001"
  advertise: "{{ host }}:4001"
  monitoring_http: "{{ monitoring_bind }}:4080"
  # An empty node bootstraps only if all nodes in `join` are empty too. Otherwise it joins them.
  join: "{{ addresses }}"
  bootstrap_expect: "{{ addresses | length }}"
  secret_file: /etc/raftsql/secret
  admin_password_file: /etc/raftsql/admin-password
  archive_key_file: /etc/raftsql/archive-key
  tls_cert: /etc/raftsql/node.crt
  tls_key: /etc/raftsql/node.key
  tls_ca: /etc/raftsql/ca.crt
# A host's own raftsql_settings would replace the group's, and silently drop the archive.
chosen_settings: "{{ raftsql_settings | default({}) | combine(raftsql_host_settings | default({})) }}"
settings: "{{ default_settings | combine(chosen_settings) }}"

archive_to: "{{ settings.archive_to | default('') }}"
archive_dir: >-
  {{ archive_to | urlsplit('path') | urldecode if archive_to is match('file://')
     else '' if '://' in archive_to else archive_to }}
writable_dirs: "{{ [archive_dir, settings.audit_log | default('') | dirname] | select | list }}"

# With the "-", the node starts even if a directory is missing.
unit: |
  {{ lookup('file', clone ~ '/deploy/systemd/raftsql.service') }}
  {% for directory in writable_dirs %}

  [Service]
  ReadWritePaths="-{{ directory | replace('%', '%%') }}"
  {% endfor %}

# The first line names the release, so an upgrade is one more way in which a file can differ.
node_toml: |
  # Written by Ansible for {{ release }}. To change a setting, edit the inventory.
  {% for name, value in settings | dictsort %}
  {{ name }} = {{ value | to_json(ensure_ascii=false) }}
  {% endfor %}

# The contents of each file on a server. Tasks that use them need no_log.
files:
  /etc/raftsql/node.toml: "{{ node_toml }}"
  /etc/raftsql/ca.crt: "{{ lookup('file', local ~ '/certs/ca.crt', rstrip=false) }}"
  /etc/raftsql/node.crt: "{{ lookup('file', certs ~ '/node.crt', rstrip=false) }}"
  /etc/raftsql/node.key: "{{ lookup('file', certs ~ '/node.key', rstrip=false) }}"
  /etc/raftsql/secret: "{{ lookup('file', local ~ '/secret', rstrip=false) }}"
  /etc/raftsql/admin-password: "{{ lookup('file', local ~ '/admin-password', rstrip=false) }}"
  /etc/raftsql/archive-key: "{{ lookup('file', local ~ '/archive-key', rstrip=false) }}"
  /etc/raftsql/environment: "{{ lookup('file', local ~ '/environment', rstrip=false) }}"
  /etc/systemd/system/raftsql.service: "{{ unit }}"
certs: "{{ local }}/certs/{{ inventory_hostname }}"

# What the server had when the run began.
checksums: "{{ dict(installed.stdout_lines | map('split') | map('reverse') | map('list')) }}"
running: "{{ 'running' in service.stdout_lines }}"
old_monitoring_http: "{{ service.stdout_lines[-1] if running else settings.monitoring_http }}"
pending: /etc/raftsql/restart-pending
