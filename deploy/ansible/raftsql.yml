# Installs or updates a raftsql cluster. See docs/operations/deployment.md.
#
#     ansible-playbook -i inventory.yml deploy/ansible/raftsql.yml
#
# The first play leaves the files of running nodes alone. Only restart.yml changes them, so a
# mistake reaches one running node at most.

- name: Prepare
  hosts: raftsql
  gather_facts: false
  become: true
  any_errors_fatal: true
  vars_files: [vars.yml]
  tasks:
    - name: Check the command line
      ansible.builtin.assert:
        that: [ansible_play_hosts_all | length == groups.raftsql | length, not ansible_check_mode]
        fail_msg: This playbook doesn't support --limit or --check.
        quiet: true
      run_once: true

    # Otherwise a running node could look stopped or unhealthy, and be restarted without any check.
    - name: Check the settings
      ansible.builtin.assert:
        that: reserved == []
        fail_msg: >-
          Remove {{ reserved | join(', ') }} from the inventory's settings. The playbook sets that itself.
          To bind other addresses, set raftsql_listen or raftsql_monitoring_listen.
        quiet: true
      vars:
        reserved: "{{ chosen_settings | list | intersect(default_settings | list) }}"

    - name: Check that the service can see its directories
      ansible.builtin.assert:
        that: item is match('/(?!(home|root|tmp|var/tmp)(/|$))')
        fail_msg: "The service can't use {{ item }}. Choose an absolute path outside /home, /root, /tmp and /var/tmp."
        quiet: true
      loop: "{{ writable_dirs }}"

    # The unit's ProtectHome hides home directories, which is where uv and pyenv install Python.
    - name: Check the nodes' Python
      ansible.builtin.shell: |
        {{ python | quote }} - <<'END' && exit
        import ensurepip, os, sys
        paths = sys.executable, os.path.realpath(sys.executable)
        print(sys.implementation.cache_tag)
        sys.exit(sys.version_info < (3, 15) or any(path.startswith(("/home/", "/root/")) for path in paths))
        END
        echo {{ python | quote }} 'is not Python 3.15 or later with venv, outside /home and /root.' \
          'Install one as docs/operations/deployment.md describes, or set raftsql_python.'
        exit 1
      register: interpreter
      changed_when: false

    # The service user doesn't exist yet.
    - name: Check that an unprivileged user can run it
      ansible.builtin.shell: |
        runuser -u nobody -- {{ python | quote }} -I -c 'import ensurepip' ||
          { echo 'All users must be able to run' {{ python | quote }}'. Install it with umask 022.'; exit 1; }
      changed_when: false

    - name: Read the checksums of the installed files
      ansible.builtin.shell: |
        for path in /etc/raftsql/* /etc/systemd/system/raftsql.service; do
          if [ -f "$path" ]; then sha256sum "$path" || exit; fi
        done
      register: installed
      changed_when: false
      no_log: true

    - name: Check whether the node is a running member
      ansible.builtin.shell: |
        if [ -d /opt/raftsql ] && [ ! -L /opt/raftsql ]
        then echo "The playbook can't take over a node that was installed by hand."; exit 1; fi
        if systemctl is-active --quiet raftsql && [ -e {{ (settings.data_dir ~ '/database.db') | quote }} ]
        then echo running; grep ^monitoring_http /etc/raftsql/node.toml | cut -d '"' -f 2; fi
      register: service
      changed_when: false

    - name: Check that the workstation has the keys of the existing cluster
      ansible.builtin.assert:
        that:
          - (local ~ '/' ~ item) is file
          - item in ['admin-password', 'environment'] or files[remote] | hash('sha256') == checksums[remote]
        fail_msg: >-
          {{ local }}/{{ item }} is missing, or differs from {{ remote }} on {{ inventory_hostname }}.
          Nothing was changed. Restore {{ local }} from your backup.
        quiet: true
      vars:
        remote: /etc/raftsql/{{ item | basename }}
      loop: [secret, certs/ca.crt, archive-key, admin-password, environment]
      when: remote in checksums

    - name: Prepare the workstation
      delegate_to: localhost
      become: false
      run_once: true
      block:
        # A distribution's Ansible runs on an older Python, and so may an existing environment.
        - name: Create the cluster's directory, which Git ignores, and a virtual environment
          ansible.builtin.shell: |
            set -e
            is_supported() { "$1" -c 'import ensurepip, sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null; }
            bin={{ local | quote }}/venv/bin
            if is_supported "$bin/python" && [ -e "$bin/hatchling" ]; then exit; fi
            python={{ ansible_playbook_python | quote }}
            is_supported "$python" || python=python3.15
            is_supported "$python" || { echo 'This workstation needs python3.15 with venv in PATH.'; exit 1; }
            umask 077
            mkdir -p {{ local | quote }}
            cd {{ local | quote }}
            chmod 700 .
            echo '*' >> .gitignore
            touch environment
            "$python" -m venv --clear venv
            venv/bin/pip install --quiet -c {{ clone | quote }}/constraints.txt hatchling
            echo created
          register: workstation
          changed_when: "'created' in workstation.stdout"

        # The build is reproducible, so the wheel's checksum changes only with the sources.
        - name: Build a wheel from the clone
          ansible.builtin.command:
            argv: ["{{ local }}/venv/bin/python", -m, hatchling, build, --clean, -t, wheel, -d, "{{ local }}/wheel"]
            chdir: "{{ clone }}"
          changed_when: false

        - name: Read the wheel's checksum
          ansible.builtin.find: {paths: ["{{ local }}/wheel"], patterns: "*.whl", get_checksum: true}
          register: wheel

        - name: Install the raftsql command
          ansible.builtin.shell: |
            set -e
            rm -f venv/build-*
            venv/bin/pip uninstall --quiet --yes raftsql
            venv/bin/pip install --quiet -c {{ clone | quote }}/constraints.txt "$(ls wheel/*.whl)[all,objectstore]"
            touch venv/build-{{ build }}
          args:
            chdir: "{{ local }}"
            creates: "{{ local }}/venv/build-{{ build }}"

        - name: Generate the keys and passwords
          ansible.builtin.shell: |
            umask 077
            venv/bin/python -c 'import secrets; print(secrets.token_hex(32))' > new && mv new {{ item }}
          args:
            chdir: "{{ local }}"
          loop: [secret, archive-key, admin-password]
          when: (local ~ '/' ~ item) is not file

        - name: Create the certificate authority
          ansible.builtin.command: {cmd: venv/bin/raftsql cert create-ca, chdir: "{{ local }}"}
          when: (local ~ '/certs/ca.crt') is not file

        - name: Create the nodes' certificates
          ansible.builtin.command:
            {cmd: "venv/bin/raftsql cert create-node {{ item }}", chdir: "{{ local }}"}
          loop: "{{ groups.raftsql }}"
          when: (local ~ '/certs/' ~ item) is not directory

        - name: Renew the certificates that expire soon
          ansible.builtin.command:
            argv: "{{ ['venv/bin/python', playbook_dir ~ '/steps.py', 'renew'] + groups.raftsql }}"
            chdir: "{{ local }}"
          register: renewal
          changed_when: "'renewed' in renewal.stdout"

        - name: Write the administrator's shell environment
          ansible.builtin.copy:
            content: |
              export PATH={{ local | quote }}/venv/bin:"$PATH"
              export RAFTSQL_URL='raftsql://root:{{ password }}@{{ location }}'
            dest: "{{ local }}/admin.env"
            mode: "600"
          vars:
            password: "{{ lookup('file', local ~ '/admin-password') | urlencode | replace('/', '%2F') }}"
          no_log: true

    - name: Find the files that differ
      ansible.builtin.set_fact:
        changed_files: >-
          {{ files | zip(files.values() | map('hash', 'sha256')) | reject('in', checksums.items())
             | map('first') | list }}

    - name: Decide whether the node needs a restart
      ansible.builtin.set_fact:
        outdated: "{{ changed_files | length > 0 or pending in checksums or not running }}"

    - name: Install the release beside the running one
      when: outdated
      block:
        - name: Create the service user
          ansible.builtin.shell: |
            set -e
            getent passwd raftsql || useradd --system --user-group --home-dir /var/lib/raftsql \
              --shell /usr/sbin/nologin raftsql
            install -d -m 755 /etc/raftsql
            ln -sf /opt/raftsql/bin/raftsql /usr/local/bin/raftsql
          args:
            creates: /usr/local/bin/raftsql

        - name: Copy the wheel and the pinned versions
          ansible.builtin.copy:
            {src: "{{ item }}", dest: "{{ release }}/", mode: "644", directory_mode: "755"}
          loop: ["{{ wheel.files[0].path }}", "{{ clone }}/constraints.txt"]

        - name: Install the packages
          ansible.builtin.shell: |
            set -e
            umask 022
            {{ python | quote }} -m venv .
            bin/pip install --quiet -c constraints.txt "$(ls *.whl)[all,objectstore]"
            touch installed
          args:
            chdir: "{{ release }}"
            creates: "{{ release }}/installed"

    # An existing directory keeps its owner, because it may be /var/log.
    - name: Create the directories of the archive and the audit log
      ansible.builtin.command:
        argv: [install, -d, -o, raftsql, -g, raftsql, -m, "700", "{{ item }}"]
        creates: "{{ item }}"
      loop: "{{ writable_dirs }}"

    # Otherwise each leader would write a part of the archive to its own disk.
    - name: Check that the nodes share the archive's directory
      when: archive_dir != ''
      vars:
        probe: "{{ archive_dir | quote }}/.probe-"
      block:
        - name: Write a file as the service user
          ansible.builtin.command: runuser -u raftsql -- install -m 600 /dev/null {{ probe }}{{ inventory_hostname }}
          changed_when: false

        - name: Read the files of all nodes
          ansible.builtin.shell: |
            for node in {{ groups.raftsql | join(' ') }}; do
              runuser -u raftsql -- cat {{ probe }}$node ||
                { echo 'All servers must mount the archive, and give the user raftsql the same ID.'; exit 1; }
            done
          changed_when: false
      always:
        - name: Delete the file
          ansible.builtin.command: runuser -u raftsql -- rm -f {{ probe }}{{ inventory_hostname }}
          changed_when: false

    - name: Read the node's state
      ansible.builtin.uri:
        {url: "http://{{ old_monitoring_http }}/metrics", use_proxy: false, return_content: true}
      register: metrics
      failed_when: false
      no_log: true # The response is long.

    - name: Rank unready nodes first, and the leader last
      ansible.builtin.set_fact:
        rank: >-
          {{ metrics.content | default('')
             | regex_findall('raftsql_(ready|raft_is_leader){database="main"} 1') | length }}

    - name: Order the nodes by rank
      ansible.builtin.add_host: {name: "{{ item }}", groups: raftsql_in_order}
      loop: >-
        {{ groups.raftsql | map('extract', hostvars) | sort(attribute='rank')
           | map(attribute='inventory_hostname') | list }}
      changed_when: false

# These nodes serve nobody, and those of a new cluster can only become ready together.
- name: Start the new and the stopped nodes
  hosts: raftsql
  gather_facts: false
  become: true
  any_errors_fatal: true
  vars_files: [vars.yml]
  tasks:
    - name: Start the node
      ansible.builtin.import_tasks: restart.yml
      when: not running

- name: Update the running nodes, one at a time
  hosts: raftsql_in_order
  serial: 1
  gather_facts: false
  become: true
  any_errors_fatal: true
  vars_files: [vars.yml]
  tasks:
    - name: Check that the cluster can spare the node
      when: running and outdated
      block:
        # A node that stays unready for longer than an election may need this update to recover.
        - name: Check whether the node is healthy
          ansible.builtin.uri: {url: "http://{{ old_monitoring_http }}/readyz", use_proxy: false}
          register: health
          until: health.status == 200
          retries: 10
          delay: 1
          ignore_errors: true

        - name: Wait until every member is working
          ansible.builtin.shell: {cmd: . ./admin.env && raftsql members --json, chdir: "{{ local }}"}
          delegate_to: localhost
          become: false
          when: health.status == 200
          register: roster
          vars:
            members: "{{ roster.stdout | from_json }}"
          until:
            - roster.rc == 0
            - members | selectattr('leader') | list != []
            - members | rejectattr('leader') | rejectattr('replication_state', '==', 'replicating') | list == []
            - members | selectattr('voter') | list | length != 2
            - members | selectattr('stuck') | list == []
            - members | selectattr('missing_databases') | list == []
            - members | selectattr('last_contact_ms', '>', 1000) | list == []
          retries: 15
          delay: 2
          changed_when: false
      rescue:
        - name: Refuse to restart the node
          ansible.builtin.fail:
            msg: >-
              {{ inventory_hostname }} was not restarted, because
              {{ roster.stderr if roster.rc else 'another node is down, or there are only two voters. Run `raftsql status`.' }}

    - name: Update the node
      ansible.builtin.import_tasks: restart.yml
      when: running

- name: Finish
  hosts: raftsql[0]
  gather_facts: false
  vars_files: [vars.yml]
  tasks:
    - name: Create the application's user
      ansible.builtin.shell: |
        set -e
        umask 077
        . ./admin.env
        users=$(raftsql user list --json)
        case $users in *'"user": "app"'*) exit; esac
        [ -s app-password ] || python -c 'import secrets; print(secrets.token_hex(32))' > app-password
        raftsql user add app --role write < app-password
        echo created
      args:
        chdir: "{{ local }}"
      delegate_to: localhost
      become: false
      register: user
      changed_when: "'created' in user.stdout"

    - name: Check that the archive works
      ansible.builtin.shell:
        cmd: . ./admin.env && python {{ playbook_dir | quote }}/steps.py check-archive
        chdir: "{{ local }}"
      delegate_to: localhost
      become: false
      when: archive_to != ''
      changed_when: false

    - name: Show how to connect
      ansible.builtin.debug:
        msg:
          - "The cluster is ready. Back up {{ local }}."
          - "Shell: . {{ (local ~ '/admin.env') | quote }} && raftsql"
          - >-
            Metrics: {{ inventory_hostname }} serves them on {{ settings.monitoring_http }}, without a login.
            To change that address, set raftsql_monitoring_listen.
          - "Applications need a copy of certs/ca.crt, and the password in {{ local }}/app-password."
          - "Driver: raftsql.connect('raftsql://app@{{ location }}', password=password)"
          - >-
            SQLAlchemy: create_engine('raftsql://app@{{ location }}',
            connect_args={'password': password})
          - >-
            Django: DATABASES = {'default': {'ENGINE': 'raftsql.django',
            'NAME': 'raftsql://{{ location }}', 'USER': 'app', 'PASSWORD': password}}

    - name: Report the renewed and the expiring certificates
      ansible.builtin.debug: {msg: "{{ renewal.stdout_lines }}"}
      when: renewal.stdout != ''
