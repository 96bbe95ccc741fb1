"""The web console, which shows the state of the cluster and runs SQL.

Each node can serve the console. `page/` contains the browser application. `app` maps URLs to the
handlers in `account`, `sql`, `schema`, `events` and `admin`. The handlers share the state in
`service`, which is built from `logins`, `monitor` and `admin_calls`.
"""
