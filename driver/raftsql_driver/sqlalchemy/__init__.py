"""The SQLAlchemy dialects `raftsql://` and `raftsql+aio://`.

SQLAlchemy loads the dialects through entry points. Applications import the retry helpers from
`raftsql.sqlalchemy`. No other part of the driver imports SQLAlchemy.
"""
