"""What backends share to load a stage: reading the model's files, estimating memory, measuring the
device and choosing the number of threads.
"""
