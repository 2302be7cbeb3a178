"""The archive: a topic's history in Parquet files, in a folder or in S3. See docs/contributors/archive.md.

`store` reaches the files, and `names` says where they are. `writing` and `reading` convert between records and one
file, which `footer` describes. `chain` finds and extends the files of a partition, and `links` and `lives` join the
chains of a topic that was restored, promoted or recovered. `survey` checks a chain.

Calls that reach the store block, so asyncio code runs them in a thread. Every module can be imported without pyarrow
and obstore, except `parquet` and `bucket`, which are loaded on first use.
"""
