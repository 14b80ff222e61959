"""The distribution of calls among instances, and the traffic that clients report.

``routing`` stores the splits between versions, and ``rollouts`` changes them step by step.
``reports`` receives the consumers' counts, which ``store`` retains and ``views`` presents.
``load_rounds`` turns the providers' load into weights. Reports are relayed outside the log.
"""
