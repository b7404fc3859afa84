"""The code that reads only old stored forms.

records       derives the fields that old records lack, while they are decoded. They are not rewritten
journals      gives a journal to a workflow that has none, when a request first needs it
model_index   completes the index of transactions by model, once
"""
